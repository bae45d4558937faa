//! The AWS driver against moto, an implementation of EC2 that others wrote. boto3 reports what the driver has done there.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};

use clustermesh_cloud::{Cloud, Delivery, Endpoints, ErrorKind, Provider, Settings};
use serde_json::{Value, json};

use crate::{addresses, environment, net};

/// It ends when its input closes.
struct Moto(Child);

impl Moto {
    fn start() -> Self {
        let python = std::env::var_os("MOTO_PYTHON")
            .unwrap_or_else(|| panic!("run this test with `make moto`"));
        let mut command = Command::new(python);
        command
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/moto_vpc.py"))
            .env_clear();
        command.envs([
            ("AWS_EC2_METADATA_DISABLED", "true"),
            ("HOME", "/nonexistent"),
            ("MOTO_EC2_LOAD_DEFAULT_AMIS", "false"),
        ]);
        Self(
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap(),
        )
    }

    fn read(&mut self) -> Value {
        let line = BufReader::new(self.0.stdout.as_mut().unwrap())
            .lines()
            .next();
        serde_json::from_str(&line.unwrap().unwrap()).unwrap()
    }

    fn look(&mut self) -> Value {
        writeln!(self.0.stdin.as_mut().unwrap()).unwrap();
        self.read()
    }
}

impl Drop for Moto {
    fn drop(&mut self) {
        self.0.wait().ok();
    }
}

fn driver(vpc: &Value, delivery: Delivery) -> Cloud {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let tables = vpc["tables"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|_| delivery == Delivery::Routes);
    let settings = Settings {
        provider: Provider::Aws,
        delivery,
        ranges: vec![net("10.0.128.0/17"), net("10.77.0.0/16")],
        subnets: vec![text(&vpc["subnet"])],
        route_tables: tables.map(text).collect(),
        region: "eu-west-1".into(),
        security_groups: Vec::new(),
        project: String::new(),
        resource_group: String::new(),
        ca_file: "/nonexistent".into(),
        https_proxy: None,
        no_proxy: None,
        endpoints: Some(Endpoints {
            api: text(&vpc["url"]),
            token: None,
            metadata: None,
            pod_identity: None,
        }),
    };
    Cloud::new(
        settings,
        "west",
        environment(&[
            ("AWS_ACCESS_KEY_ID", "test"),
            ("AWS_SECRET_ACCESS_KEY", "test"),
        ]),
    )
    .unwrap()
}

#[tokio::test]
#[ignore = "needs moto: make moto"]
async fn enis_addresses_and_routes_appear_in_moto() {
    let mut moto = Moto::start();
    let vpc = moto.read();
    let instances = &vpc["instances"];
    let [n1, n2] =
        [0, 1].map(|number| format!("aws:///eu-west-1a/{}", instances[number].as_str().unwrap()));
    let untouched = moto.look();

    let (cloud, pods) = (driver(&vpc, Delivery::Interfaces), net("10.0.129.0/28"));
    let subnet = cloud.subnets().await.unwrap().remove(0);
    assert_eq!(
        (subnet.zone.as_deref(), subnet.cidrs),
        (Some("eu-west-1a"), vec![net("10.0.128.0/17")])
    );
    assert_eq!(
        cloud
            .inspect("aws:///eu-west-1a/i-0123")
            .await
            .unwrap_err()
            .kind,
        ErrorKind::NotFound
    );
    for _ in 0..2 {
        let assigned = cloud.assign(&n1, &[pods]).await.unwrap();
        let wanted = addresses([pods]);
        assert_eq!(
            addresses(assigned.machine.prefixes()),
            wanted,
            "{assigned:?}"
        );
        let seen = moto.look();
        assert_eq!(
            seen["addresses"],
            wanted
                .iter()
                .map(|address| (address.to_string(), instances[0].clone()))
                .collect::<Value>()
        );
        // An ENI of a c4.xlarge takes 14 of the 16 addresses.
        assert_eq!(seen["enis"], 2 + 2);
    }
    cloud.unassign(&n1, &[pods]).await.unwrap();
    assert_eq!(moto.look(), untouched);

    let (cloud, pods, floating) = (
        driver(&vpc, Delivery::Routes),
        net("10.77.1.0/24"),
        net("10.77.9.9/32"),
    );
    assert!(cloud.assign(&n1, &[pods]).await.unwrap().machine.has(pods));
    assert_eq!(
        cloud
            .assign(&n2, &[pods])
            .await
            .unwrap()
            .shortfall
            .unwrap()
            .kind,
        ErrorKind::Taken
    );
    for id in [&n1, &n2] {
        cloud.move_address(floating.ip(), id, &[]).await.unwrap();
    }
    let (seen, first, second) = (
        moto.look(),
        json!([pods, instances[0]]),
        json!([floating, instances[1]]),
    );
    assert_eq!(
        (&seen["routes"], &seen["forwarding"]),
        (&json!([first, second, first, second]), &json!(2))
    );
    cloud.unassign(&n1, &[pods, floating]).await.unwrap();
    assert_eq!(moto.look()["routes"], json!([second, second]));
}
