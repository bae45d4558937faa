//! The load generator of `make bench-mesh` in a tiny size: a real server copies played clusters for played agents.

use clustermesh_bench::mesh::{Size, run_all};
use clustermesh_integration::lab::binaries_folder;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_get_each_change_of_played_clusters_and_go_on_after_the_server_was_killed() {
    let folder = tempfile::tempdir().unwrap();
    let size = Size {
        clusters: 3,
        nodes: 2,
        endpoints_per_node: 5,
        agents: 2,
        changes_per_second: 20,
        seconds: 1,
        backends: 250,
    };
    let programs = binaries_folder().unwrap();
    let figures = run_all(&size, &programs, folder.path(), &|what: &str| {
        println!("{what}")
    })
    .await
    .unwrap();
    let value = |id: &str| {
        let figure = figures.iter().find(|figure| figure.id == id);
        figure.and_then(|figure| figure.ours)
    };
    // An agent without any change would have no lag.
    assert!(value("mesh-lag-p99").is_some(), "{figures:?}");
    for id in ["mesh-relisted", "mesh-leader-relisted"] {
        assert_eq!(value(id), Some(0.0), "{figures:?}");
    }
    assert!(value("mesh-agent") > Some(0.0), "{figures:?}");
    let few = value("mesh-listing-few").unwrap();
    assert!(few < value("mesh-listing").unwrap(), "{figures:?}");
}
