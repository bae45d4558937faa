//! A group that a released chart has started outlasts the loss of all its replicas.

use clustermesh_integration::older;

use crate::kube::generations::lose_all;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_group_returns_from_the_copy() -> anyhow::Result<()> {
    let released = older::programs().await?;
    lose_all(1, Some(&released)).await?;
    lose_all(3, Some(&released)).await
}
