//! Unchanged programs talk with mTLS across clusters. They have a lab of their own.

use anyhow::{Result, ensure};

use super::report::Measured;
use super::scene::Scene;
use crate::lab::Lab;
use crate::scenario::http::url;
use crate::scenario::mtls::{Wiretap, add_pod, issue_svids, lab_with_flows, until_flow};
use crate::scenario::spiffe::{id, lab_config};
use crate::scenario::until;

pub async fn transparent(scene: &mut Scene) -> Result<Measured> {
    let mut lab = lab_with_flows(lab_config()?).await?;
    let result = transparent_in(&mut lab, scene.sabotaged()).await;
    let left = lab.remove().await;
    ensure!(left.is_empty(), "clean-up: {left:?}");
    result
}

async fn transparent_in(lab: &mut Lab, sabotaged: bool) -> Result<Measured> {
    lab.start().await?;
    for index in 0..2 {
        issue_svids(lab.cluster_mut(index), "").await?;
    }
    let (a, b) = (lab.cluster(0), lab.cluster(1));
    let _proxies = tokio::try_join!(a.node(0).start_proxy(), b.node(0).start_proxy())?;
    let web = add_pod(a, 0, "web", "web", "strict").await?;
    let mode = if sabotaged { "disabled" } else { "strict" };
    let api = add_pod(b, 0, "api", "api", mode).await?;
    let old = add_pod(b, 0, "old", "old", "").await?;
    let http = ["http", "--port", "8000"];
    let _servers = tokio::try_join!(api.start("http", &http), old.start("http", &http))?;
    let answers = async |url: String| {
        until("the server answers", || async {
            web.curl(&[&url]).await.map(Some)
        })
        .await
    };
    answers(url(&api, false, "/")?).await?;
    let wiretap = Wiretap::open(lab, a, a.node(0)).await?;
    answers(url(&api, false, "/secret-word")?).await?;
    answers(url(&old, false, "/last-word")?).await?;
    wiretap.never_saw("secret-word", "last-word").await?;
    let verified = format!("mTLS {} -> {}", id("a", "web"), id("b", "api"));
    until_flow(b, &[&verified]).await?;
    Ok(Measured::statement(format!(
        "flows show {verified}; tcpdump reads only the request to a pod without the label"
    )))
}
