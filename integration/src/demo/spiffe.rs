//! A pod and a VM of another cluster verify each other's SVIDs. They have a lab of their own.

use anyhow::{Result, ensure};

use super::report::Measured;
use super::scene::Scene;
use crate::lab::Lab;
use crate::scenario::spiffe::{self, Workload, id};
use crate::scenario::until;

pub async fn mutual_tls(scene: &mut Scene) -> Result<Measured> {
    let mut lab = Lab::build(spiffe::lab_config()?).await?;
    let result = mutual_tls_in(&mut lab, scene.sabotaged()).await;
    let left = lab.remove().await;
    ensure!(left.is_empty(), "clean-up: {left:?}");
    result
}

async fn mutual_tls_in(lab: &mut Lab, sabotaged: bool) -> Result<Measured> {
    lab.start().await?;
    let machine = spiffe::enable_and_join(lab, "").await?;
    let (_server, address) = spiffe::serve_on_vm(lab, &machine).await?;
    let cluster = lab.cluster(0);
    let web = spiffe::add_pod(cluster, "web-0", "web").await?;
    let account = if sabotaged { "web" } else { "cart" };
    let cart = spiffe::add_pod(cluster, "cart-0", account).await?;
    let [web, cart] = [&web, &cart].map(|pod| Workload::Pod(cluster.node(0), pod));
    let version = until("mutual TLS", || async {
        spiffe::dial_vm(web, &address).await.map(Some)
    })
    .await?;

    let (of_web, of_cart, of_vm) =
        tokio::try_join!(web.fetch(), cart.fetch(), Workload::Vm(&machine, 0).fetch())?;
    spiffe::verify(of_web.1.path(), of_vm.1.path(), "a").await?;
    spiffe::verify(of_vm.1.path(), of_web.1.path(), "b").await?;
    ensure!(
        of_cart.0["id"] == id("a", "cart"),
        "another pod of the node got {}",
        of_cart.0
    );
    let refused = spiffe::dial_vm(cart, &address).await;
    ensure!(refused.is_err(), "the VM accepted another pod");
    Ok(Measured::statement(format!(
        "{version} from {} to {}; openssl verifies both; another pod is refused",
        id("a", "web"),
        id("b", "db")
    )))
}
