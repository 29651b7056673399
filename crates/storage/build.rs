//! Compiles RocksDB once per machine and links it.
//!
//! `librocksdb-sys` compiles 343 C++ files one by one, and again for every Cargo profile and target directory. Most of
//! that time goes into parsing the same headers. This script compiles the same sources as a few large translation units
//! (a unity build) and keeps the archive in a cache that all profiles and checkouts share.
//!
//! `.cargo/config.toml` sets `ROCKSDB_LIB_DIR` to [`PLACEHOLDER`], which turns off the build in `librocksdb-sys`. Any
//! other value names a library that the user provides, and this script then does nothing.
//!
//! See `docs/internals/adr/0002-build-profiles.md`.

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use anyhow::{Context as _, Result, bail, ensure};
use xxhash_rust::xxh3::xxh3_64;

/// The value of `ROCKSDB_LIB_DIR` that selects this build.
const PLACEHOLDER: &str = "built-by-trunkline-storage";
/// Number of translation units. Fewer take less CPU time in total, but more memory each, and use fewer cores.
const UNITS: usize = 8;
const ARCHIVE: &str = "librocksdb.a";

fn main() -> Result<()> {
    for name in ["ROCKSDB_LIB_DIR", "TRUNKLINE_BUILD_CACHE", "CXX", "CXXFLAGS"] {
        println!("cargo::rerun-if-env-changed={name}");
    }
    if env::var("ROCKSDB_LIB_DIR").as_deref() != Ok(PLACEHOLDER) {
        return Ok(());
    }

    let sources = path_from_env("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?;
    let build = configure(&sources)?;
    let units = translation_units(&sources)?;
    let directory = cache_root()?.join(format!("rocksdb-{:016x}", cache_key(&build, &units)?));
    fs::create_dir_all(&directory).with_context(|| {
        format!("cannot create {}; set TRUNKLINE_BUILD_CACHE to a writable directory", directory.display())
    })?;

    // Another Cargo process, such as an editor's, may be compiling the same archive.
    let lock = File::create(directory.join("lock"))?;
    lock.lock()?;
    let archive = directory.join(ARCHIVE);
    if !archive.exists() {
        compile(build, &units, &archive)?;
    }

    // Runs this script again if the cache is deleted.
    println!("cargo::rerun-if-changed={}", archive.display());
    println!("cargo::rustc-link-search=native={}", directory.display());
    // GNU ld resolves symbols from left to right, and the `-lrocksdb` of `librocksdb-sys` comes after LZ4, which it
    // needs. Linking the whole archive here puts it first. The linker still discards unused functions.
    println!("cargo::rustc-link-lib=static:-bundle,+whole-archive=rocksdb");
    Ok(())
}

/// Returns a compiler with the definitions that `librocksdb-sys` uses. Nothing in it depends on the Cargo profile.
fn configure(sources: &Path) -> Result<cc::Build> {
    let mut build = cc::Build::new();
    build.cpp(true).std("c++20").opt_level(2).debug(false).warnings(false).inherit_rustflags(false);
    build.cargo_metadata(false).cargo_warnings(true);
    // Clang needs less time and memory for these large units than GCC. `CXX` selects another compiler.
    let target = env::var("TARGET")?;
    let native = env::var("HOST")? == target;
    let names = ["CXX".to_owned(), format!("CXX_{target}"), format!("CXX_{}", target.replace('-', "_"))];
    let has_custom_compiler =
        names.iter().any(|name| env::var_os(name).is_some_and(|value| !value.is_empty()));
    if native && !has_custom_compiler && Command::new("clang++").arg("--version").output().is_ok() {
        build.compiler("clang++");
    }

    build.includes([sources.to_owned(), sources.join("rocksdb"), sources.join("rocksdb/include")]);
    build.include(sources.join("rocksdb/third-party/gtest-1.8.1/fused-src"));
    build.include(path_from_env("DEP_LZ4_INCLUDE")?);
    build.flags(["-w", "-include", "cstdint"]);

    let common = [
        "NDEBUG",
        "LZ4",
        "HAVE_ALIGNED_NEW",
        "HAVE_UINT128_EXTENSION",
        "ROCKSDB_PLATFORM_POSIX",
        "ROCKSDB_LIB_IO_POSIX",
    ];
    let platform: &[&str] = match env::var("CARGO_CFG_TARGET_OS")?.as_str() {
        "linux" => &[
            "OS_LINUX",
            "ROCKSDB_SCHED_GETCPU_PRESENT",
            "ROCKSDB_AUXV_GETAUXVAL_PRESENT",
            "ROCKSDB_FALLOCATE_PRESENT",
            "ROCKSDB_RANGESYNC_PRESENT",
        ],
        "macos" => &["OS_MACOSX"],
        other => {
            bail!("cannot compile RocksDB for {other}; set ROCKSDB_LIB_DIR to a directory that contains it")
        }
    };
    for name in common.iter().chain(platform) {
        build.define(name, None);
    }

    // RocksDB checks every block with CRC-32C, and falls back to a slow lookup table without these instructions.
    // All x86-64 processors since 2011 have them. On ARM, RocksDB detects them at run time.
    match env::var("CARGO_CFG_TARGET_ARCH")?.as_str() {
        "x86_64" => build.flags(["-msse4.2", "-mpclmul"]),
        "aarch64" => build.flag("-march=armv8-a+crc+crypto"),
        _ => &mut build,
    };
    Ok(build)
}

/// Returns the text of each translation unit. Neighboring files stay together because they share headers.
fn translation_units(sources: &Path) -> Result<Vec<String>> {
    let list = fs::read_to_string(sources.join("rocksdb_lib_sources.txt"))?;
    // RocksDB's own build generates `util/build_version.cc`. The crate ships a copy at its root.
    let files = list
        .split_whitespace()
        .map(|file| if file == "util/build_version.cc" { "build_version.cc" } else { file });
    let lines: Vec<String> = files.map(|file| format!("#include \"{file}\"\n")).collect();
    Ok(lines.chunks(lines.len().div_ceil(UNITS)).map(<[String]>::concat).collect())
}

/// Hashes everything that determines the archive. The RocksDB version is part of the include paths.
fn cache_key(build: &cc::Build, units: &[String]) -> Result<u64> {
    let compiler = build.try_get_compiler()?;
    // LZ4's headers are in the target directory, whose path differs between profiles and checkouts.
    let lz4 = path_from_env("DEP_LZ4_INCLUDE")?;
    let args: Vec<_> = compiler.args().iter().filter(|arg| Path::new(arg) != lz4).collect();
    Ok(xxh3_64(format!("{} {:?} {args:?} {units:?}", env::var("TARGET")?, compiler.path()).as_bytes()))
}

/// Compiles `units` into `archive`. An interrupted build leaves no archive behind.
fn compile(mut build: cc::Build, units: &[String], archive: &Path) -> Result<()> {
    let scratch = archive.with_file_name("objects");
    if scratch.exists() {
        fs::remove_dir_all(&scratch)?;
    }
    fs::create_dir(&scratch)?;
    for (index, text) in units.iter().enumerate() {
        let file = scratch.join(format!("unit{index}.cc"));
        fs::write(&file, text)?;
        build.file(file);
    }
    build.out_dir(&scratch).try_compile("rocksdb")?;

    let built = File::options().write(true).open(scratch.join(ARCHIVE))?;
    // Cargo runs a build script again if a watched file is newer than the start of its last run.
    built.set_modified(SystemTime::UNIX_EPOCH)?;
    built.sync_all()?;
    fs::rename(scratch.join(ARCHIVE), archive)?;
    Ok(fs::remove_dir_all(scratch)?)
}

fn cache_root() -> Result<PathBuf> {
    let root = path_from_env("TRUNKLINE_BUILD_CACHE")
        .or_else(|_| path_from_env("XDG_CACHE_HOME").map(|cache| cache.join("trunkline")))
        .or_else(|_| path_from_env("HOME").map(|home| home.join(".cache/trunkline")))
        .or_else(|_| path_from_env("OUT_DIR"))?;
    ensure!(
        root.is_absolute(),
        "the cache directory {} must be an absolute path; set TRUNKLINE_BUILD_CACHE",
        root.display()
    );
    Ok(root)
}

fn path_from_env(name: &str) -> Result<PathBuf> {
    let value =
        env::var_os(name).filter(|value| !value.is_empty()).with_context(|| format!("{name} is not set"))?;
    Ok(value.into())
}
