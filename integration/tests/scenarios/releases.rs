//! Runs a scenario once for each release whose recorded data it opens.

/// `test_since!(V0_1_2, name, scenario)` declares the test `name::from_0_1_2`, and one for each later release.
///
/// `scenario` is an async function that takes the release's version and returns `Result<()>`. It defaults to the function `name`.
macro_rules! test_since {
    (@test $test:ident, $release:ident, $scenario:expr) => {
        #[tokio::test(flavor = "multi_thread")]
        async fn $test() -> anyhow::Result<()> {
            let scenario = $scenario;
            scenario(clustermesh_integration::older::$release).await
        }
    };
    (@since V0_1_0, $scenario:expr) => {
        test_since!(@test from_0_1_0, V0_1_0, $scenario);
        test_since!(@since V0_1_1, $scenario);
    };
    (@since V0_1_1, $scenario:expr) => {
        test_since!(@test from_0_1_1, V0_1_1, $scenario);
        test_since!(@since V0_1_2, $scenario);
    };
    (@since V0_1_2, $scenario:expr) => {
        test_since!(@test from_0_1_2, V0_1_2, $scenario);
        test_since!(@since V0_2_0, $scenario);
    };
    (@since V0_2_0, $scenario:expr) => {
        test_since!(@test from_0_2_0, V0_2_0, $scenario);
        test_since!(@since V0_3_0, $scenario);
    };
    (@since V0_3_0, $scenario:expr) => {
        test_since!(@test from_0_3_0, V0_3_0, $scenario);
    };
    ($oldest:ident, $name:ident) => {
        test_since!($oldest, $name, $name);
    };
    ($oldest:ident, $name:ident, $scenario:expr) => {
        mod $name {
            use super::*;

            test_since!(@since $oldest, $scenario);
        }
    };
}

pub(crate) use test_since;
