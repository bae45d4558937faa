//! A group that a released chart has started outlasts the loss of all its replicas.

use clustermesh_integration::older;

use crate::kube::generations::lose_all;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_0_2_0() -> anyhow::Result<()> {
    let released = older::programs(older::V0_2_0).await?;
    lose_all(1, Some(&released)).await?;
    lose_all(3, Some(&released)).await
}
