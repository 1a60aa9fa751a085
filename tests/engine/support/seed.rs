//! Seeds and sizes of random tests: fixed and small in `make test`, fresh in `make test-long`.

/// Reads a number from the environment. An empty variable counts as unset.
pub(crate) fn from_environment(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not an unsigned integer")))
}

/// Prints and returns the seed of a test. `SEED` overrides it.
pub(crate) fn seed() -> u64 {
    // Zero is a fixed point of xorshift.
    let seed = from_environment("SEED").unwrap_or_else(|| first_seed() + 1);
    println!("SEED={seed}");
    seed
}

/// The first seed of a test that runs a range of them.
pub(crate) fn first_seed() -> u64 {
    sized(0, getrandom::u64().unwrap() % 1_000_000_000)
}

/// Chooses a value for the suite that is running.
pub(crate) fn sized<T>(gate: T, long: T) -> T {
    if from_environment("UNANIMITY_TEST_LONG").is_some() { long } else { gate }
}

/// The rounds of a random test. In the nightly suite, none starts after 20 seconds.
pub(crate) fn budgeted<T>(rounds: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    let is_exact = from_environment("UNANIMITY_TEST_ALL").or(from_environment("SEEDS")).is_some();
    let (is_limited, began) = (sized(false, !is_exact), std::time::Instant::now());
    rounds.take_while(move |_| !is_limited || began.elapsed().as_secs() < 20)
}
