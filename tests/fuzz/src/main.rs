//! The libFuzzer binary, which `tests/fuzz/run` starts.
//!
//! `FUZZ_TARGET` names the target. Each distinct fault is written to the directory `FUZZ_FAULTS`, and fuzzing continues.
//! With `FUZZ_REPLAY`, the binary runs the cases of that file instead.
#![no_main]

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::{env, panic, process};

use trunkline_fuzz::{BATCH_CASES, Batch, Fault, Target, from_lines, replay, to_line};
use trunkline_types::hash64;

/// The number of replays that may be spent on shortening the cases of one fault.
const SHRINK_REPLAYS_MAX: usize = 24;

thread_local! {
    static FUZZER: RefCell<Option<&'static mut Fuzzer>> = const { RefCell::new(None) };
}

libfuzzer_sys::fuzz_target!(init: start(), |case: &[u8]| {
    FUZZER.with_borrow_mut(|fuzzer| fuzzer.as_mut().expect("it was started").run(case));
});

fn start() {
    // The hook of libfuzzer-sys would abort at the first fault.
    drop(panic::take_hook());
    let name = env::var("FUZZ_TARGET").expect("FUZZ_TARGET is set");
    let target = Target::named(&name).expect("FUZZ_TARGET is the name of a target");
    if let Some(file) = env::var_os("FUZZ_REPLAY") {
        let result = replay(target, &from_lines(&fs::read_to_string(file).expect("FUZZ_REPLAY is a file")));
        eprintln!("{result:?}");
        process::exit(result.is_err().into());
    }
    let faults = PathBuf::from(env::var_os("FUZZ_FAULTS").expect("FUZZ_FAULTS is set"));
    let journal = File::options().append(true).create(true).open(faults.join(format!("{name}.unfinished")));
    let journal = journal.expect("FUZZ_FAULTS is a writable directory");
    let (batch, cases, seen) = (Batch::new(target), Vec::new(), BTreeSet::new());
    let fuzzer = Fuzzer { name, target, batch, cases, journal, faults, seen };
    // Leaked, because a runtime cannot be dropped while the thread exits.
    FUZZER.set(Some(Box::leak(Box::new(fuzzer))));
}

struct Fuzzer {
    name: String,
    target: Target,
    batch: Batch,
    /// The cases of the current batch.
    cases: Vec<Vec<u8>>,
    /// The same on disk, for a case that hangs or exhausts memory and so ends this process.
    journal: File,
    faults: PathBuf,
    /// The signatures of the faults that were reported.
    seen: BTreeSet<u64>,
}

impl Fuzzer {
    fn run(&mut self, case: &[u8]) {
        self.journal.write_all(to_line(case).as_bytes()).expect("the journal is writable");
        self.cases.push(case.to_vec());
        let result = match self.batch.run(case) {
            Ok(()) if self.cases.len() < BATCH_CASES => return,
            Ok(()) => self.batch.finish(),
            Err(fault) => Err(fault),
        };
        self.batch = Batch::new(self.target);
        let cases = std::mem::take(&mut self.cases);
        if let Err(fault) = result
            && self.seen.insert(signature(&fault))
        {
            let path = self.faults.join(format!("{}.{:016x}", self.name, signature(&fault)));
            let lines: String = self.shrink(cases, &fault).iter().map(|case| to_line(case)).collect();
            fs::write(&path, lines).expect("the directory is writable");
            eprintln!("FAULT {}: {}: {}", path.display(), fault.location, fault.message);
        }
        self.journal.set_len(0).expect("the journal is writable");
    }

    /// Removes cases that `fault` does not need, first in large pieces and then in smaller ones.
    fn shrink(&self, mut cases: Vec<Vec<u8>>, fault: &Fault) -> Vec<Vec<u8>> {
        let (mut at, mut length) = (0, cases.len() - 1);
        for _ in 0..SHRINK_REPLAYS_MAX {
            if length == 0 {
                break;
            }
            let shorter = [&cases[..at], &cases[cases.len().min(at + length)..]].concat();
            if replay(self.target, &shorter).is_err_and(|found| signature(&found) == signature(fault)) {
                cases = shorter;
            } else {
                at += length;
            }
            if at >= cases.len() {
                (at, length) = (0, length.min(cases.len()) / 2);
            }
        }
        cases
    }
}

/// Identifies a fault by its location and by the words of its message that contain no digit.
fn signature(fault: &Fault) -> u64 {
    let words = fault.message.split(' ').filter(|word| !word.contains(|c: char| c.is_ascii_digit()));
    hash64(words.take(12).chain([fault.location.as_str()]).collect::<String>().as_bytes())
}
