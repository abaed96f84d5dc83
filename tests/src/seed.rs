//! Seeded random numbers. The same seed makes the same choices, and a failing test prints its seed.

use rand::SeedableRng as _;
use rand::rngs::SmallRng;

/// The environment variable that sets the seed.
pub const VARIABLE: &str = "FLOTILLA_TEST_SEED";
const DEFAULT: u64 = 20_261_121;

/// The seed of one test. If the test panics, dropping the seed prints the command that replays the test.
#[derive(Debug)]
pub struct Seed {
    value: u64,
    test: &'static str,
}

impl Seed {
    /// Uses the seed from the environment, or the default. `test` is the path of the test.
    pub fn for_test(test: &'static str) -> Seed {
        Seed { value: from_environment(), test }
    }

    /// Uses this seed and ignores the environment.
    pub fn fixed(value: u64) -> Seed {
        Seed { value, test: "" }
    }

    /// Returns a random generator for one purpose. Different purposes have independent generators.
    pub fn generator(&self, purpose: u64) -> SmallRng {
        generator(self.value ^ purpose.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }
}

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() && !self.test.is_empty() {
            let Seed { value, test } = self;
            eprintln!(
                "seed {value}; replay: {VARIABLE}={value} cargo test -p flotilla --test process {test}"
            );
        }
    }
}

/// Returns the seed from the environment, or the default.
pub fn from_environment() -> u64 {
    std::env::var(VARIABLE).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(DEFAULT)
}

/// Returns a random generator that depends only on `seed`.
pub fn generator(seed: u64) -> SmallRng {
    SmallRng::seed_from_u64(seed)
}

/// Returns a random vector of length 1 that depends only on `seed`.
pub fn unit_vector(seed: u64, dims: usize) -> Vec<f32> {
    use rand::RngExt as _;
    let mut rng = generator(seed);
    let mut values: Vec<f32> = (0..dims).map(|_| rng.random_range(-1.0..1.0)).collect();
    let length = values.iter().map(|v| v * v).sum::<f32>().sqrt().max(f32::MIN_POSITIVE);
    values.iter_mut().for_each(|v| *v /= length);
    values
}
