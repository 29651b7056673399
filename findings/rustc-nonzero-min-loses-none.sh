#!/usr/bin/env bash
# rustc compiles safe code incorrectly at opt-level 1 and "s": mapping `None` with `NonZero::min` yields `Some(0)`.
#
# Versions: rustc 1.95.0 (LLVM 22.1.2) from conda-forge, on x86-64 Linux.
#
# `NonZeroU32::new(0).map(|value| value.min(max))` must be `None`. In the generated code, the minimum is computed before
# the test for `None`, but its arguments are still marked as non-zero, and the test is then removed. We met this in a
# loop that splits an amount into parts for governor's `check_n`, which takes a `NonZeroU32`.
#
# Output seen:
#   opt-level 0: none
#   opt-level 1: some 0
#   opt-level 2: none
#   opt-level 3: none
#   opt-level s: some 0
#
# Needs micromamba. Exits with 1 if the behavior has changed.
set -euo pipefail
cd "$(mktemp -d)"
trap 'rm -rf "$PWD"' EXIT

micromamba create --quiet --yes --prefix "$PWD/rust" --channel conda-forge rust=1.95.0 >/dev/null

cat >main.rs <<'RUST'
use std::hint::black_box;
use std::num::NonZeroU32;

#[inline(never)]
fn show(value: NonZeroU32) {
    println!("some {value}");
}

#[inline(never)]
fn capped(value: u32, max: &NonZeroU32) {
    match NonZeroU32::new(value).map(|value| value.min(*max)) {
        Some(value) => show(value),
        None => println!("none"),
    }
}

fn main() {
    capped(black_box(0), black_box(&NonZeroU32::new(10).unwrap()));
}
RUST

results=()
for level in 0 1 2 3 s; do
    rust/bin/rustc --edition 2024 -C opt-level=$level -C linker=cc main.rs
    results+=("$(./main)")
    echo "opt-level $level: ${results[-1]}"
done
[ "${results[*]}" = "none some 0 none none some 0" ]
