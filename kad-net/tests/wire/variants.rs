//! Strategies that cover all variants of an enum. The fuzzer includes this file.

use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

/// A strategy for each variant of an enum. The patterns form an exhaustive `match`, so a new
/// variant does not compile until it has a strategy here.
macro_rules! any_variant {
    ($($pattern:pat => $strategy:expr,)+) => {
        proptest::strategy::Union::new([$($strategy.prop_map(|value| (stringify!($pattern), value)).boxed()),+])
            .prop_map(|(chosen, value)| {
                let generated = match &value {
                    $($pattern => stringify!($pattern),)+
                };
                assert_eq!(generated, chosen);
                value
            })
    };
}
pub(crate) use any_variant;

/// The value of a strategy for a seed.
pub(crate) fn sample<S: Strategy>(strategy: &S, seed: u64) -> S::Value {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    strategy.new_tree(&mut runner).expect("a message").current()
}
