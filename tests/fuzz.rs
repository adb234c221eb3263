//! A short run of all fuzzing targets: their examples, the inputs in `tests/fuzz/corpus`, and
//! random changes of both.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use chinthe::fuzzing::{TARGETS, examples, run};

/// For each target.
const DURATION: Duration = Duration::from_secs(2);
const LONGEST: usize = 4096;

/// Xorshift. Each run is the same, up to the time when it ends.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % end.max(1) as u64) as usize
    }

    /// Changes some bytes, or copies, removes or adds a piece from another input.
    fn change(&mut self, data: &mut Vec<u8>, other: &[u8]) {
        for _ in 0..=self.below(4) {
            let at = self.below(data.len() + 1);
            let length = self.below(32);
            let end = (at + length).min(data.len());
            let from = self.below(other.len() + 1);
            let piece = other[from..(from + length).min(other.len())].to_vec();
            match self.below(5) {
                0 => drop(data.splice(at..end, piece)),
                1 => drop(data.drain(at..end)),
                2 => drop(data.splice(at..at, piece)),
                3 => data[at..end]
                    .iter_mut()
                    .for_each(|byte| *byte = self.below(256) as u8),
                _ => data[at..end]
                    .iter_mut()
                    .for_each(|byte| *byte ^= 1 << self.below(8)),
            }
        }
        data.truncate(LONGEST);
    }
}

/// The examples of a target, and the files of its corpus.
fn inputs(target: &str) -> Vec<Vec<u8>> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fuzz/corpus")
        .join(target);
    let files = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut inputs: Vec<Vec<u8>> = files
        .filter_map(|file| fs::read(file.path()).ok())
        .collect();
    inputs.sort();
    inputs.extend(examples(target));
    inputs
}

#[test]
fn no_input_makes_a_target_panic() {
    for target in TARGETS {
        let inputs = inputs(target);
        for input in &inputs {
            run(target, input);
        }
        let mut random = Random(0x9e37_79b9);
        let started = Instant::now();
        let mut runs = 0;
        while started.elapsed() < DURATION {
            let mut data = inputs[random.below(inputs.len())].clone();
            let other = random.below(inputs.len());
            random.change(&mut data, &inputs[other]);
            let outcome = std::panic::catch_unwind(|| run(target, &data));
            assert!(outcome.is_ok(), "`{target}` panics for {data:?}");
            runs += 1;
        }
        println!("{target}: {} inputs, {runs} changes of them", inputs.len());
    }
}
