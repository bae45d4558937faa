//! Each port of a service has its own backends.

use clustermesh_integration::lab::LabConfig;
use clustermesh_integration::scenario::until;
use nix::sys::signal::Signal;

use super::world::{World, service};

#[tokio::test(flavor = "multi_thread")]
async fn an_unused_port_takes_no_other_down_and_a_closed_listener_fails_over() {
    let config = LabConfig::two_by_two().unwrap();
    let world = World::new(config, "local", &[(0, 1), (1, 0)]).await;
    let more = "      name: web\n    - {name: unused, port: 81}\n    - {name: admin, port: 82}\n";
    for cluster in world.lab.clusters() {
        cluster.apply(&service("local", more)).await.unwrap();
    }
    let serve = ["serve", "--name", "admin", "--tcp", "82"];
    let _admin = world
        .server("web-a2")
        .1
        .start("admin", &serve)
        .await
        .unwrap();
    let home = world.lab.cluster(0);
    home.wait_converged().await.unwrap();
    let address = home.service_address("shop", "web", false).await.unwrap();
    let pod = home.node(0).add_pod("shop", "client").await.unwrap();
    let until_answers = async |port: u16, name: &str| {
        let to = format!("{address}:{port}");
        let what = format!("only {name} answers at {to}");
        let asked = until(&what, || async {
            let seen = pod
                .traffic(&["probe", "--to", &to, "--attempts", "10"])
                .await?;
            Ok((seen["by_name"][name] == 10).then_some(()))
        });
        asked.await.unwrap();
    };
    until_answers(80, "web-a2").await;
    until_answers(82, "admin").await;

    world.server("web-a2").0.signal(Signal::SIGUSR1).unwrap();
    // The client's node notices a refusal by itself, so this shows that the records say it, too.
    let why = "port 8080/TCP, 81/TCP does not answer; used for the other ports";
    let told = until("the status names the closed ports", || async {
        let backends = world.backends(0).await?;
        Ok(backends.iter().any(|of| of["why"] == why).then_some(()))
    });
    told.await.unwrap();
    until_answers(80, "web-b1").await;
    until_answers(82, "admin").await;

    let serve = ["serve", "--name", "again", "--tcp", "8080"];
    let _again = world
        .server("web-a2")
        .1
        .start("again", &serve)
        .await
        .unwrap();
    until_answers(80, "again").await;
    assert_eq!(world.lab.remove().await, Vec::<String>::new());
}
