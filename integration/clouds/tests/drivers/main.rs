//! The cloud drivers against the mocks, and the AWS driver against moto.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails there")]

mod conformance;
mod credentials;
mod moto;
mod providers;
mod route_tables;

use std::collections::BTreeSet;
use std::net::{IpAddr, TcpListener};

use clustermesh_cloud::{Cloud, Delivery, Environment, Machine, Provider, Settings};
use clustermesh_cloud_mocks::{MachineSpec, Mock};
use ipnetwork::IpNetwork;

const PROVIDERS: [Provider; 3] = [Provider::Aws, Provider::Gcp, Provider::Azure];

fn net(text: &str) -> IpNetwork {
    text.parse().unwrap()
}

fn addresses(prefixes: impl IntoIterator<Item = IpNetwork>) -> BTreeSet<IpAddr> {
    prefixes
        .into_iter()
        .flat_map(|prefix| prefix.iter())
        .collect()
}

fn environment(variables: &[(&str, &str)]) -> Environment {
    Environment(
        variables
            .iter()
            .map(|(name, value)| ((*name).into(), (*value).into()))
            .collect(),
    )
}

/// A subnet 10.0.0.0/16 with the machines `n1` to `n3`, and a driver for it.
struct Lab {
    mock: Mock,
    delivery: Delivery,
    cloud: Cloud,
    /// Provider IDs.
    n1: String,
    n2: String,
    n3: String,
}

impl Lab {
    fn new(provider: Provider, delivery: Delivery) -> Self {
        let mock = Mock::start(provider, TcpListener::bind("127.0.0.1:0").unwrap()).unwrap();
        mock.add_subnet("nodes", "a", &[net("10.0.0.0/16")]);
        let [n1, n2, n3] = [1, 2, 3].map(|number| {
            mock.add_machine(MachineSpec::new(
                &format!("n{number}"),
                "nodes",
                [10, 0, 0, 10 + number].into(),
            ))
        });
        let cloud = Cloud::new(
            Self::settings_of(&mock, delivery),
            "west",
            Environment::default(),
        )
        .unwrap();
        Self {
            mock,
            delivery,
            cloud,
            n1,
            n2,
            n3,
        }
    }

    fn settings_of(mock: &Mock, delivery: Delivery) -> Settings {
        mock.settings(delivery, &[net("10.0.0.0/17"), net("10.1.0.0/16")])
    }

    fn settings(&self) -> Settings {
        Self::settings_of(&self.mock, self.delivery)
    }

    /// Replaces the driver, as a new controller would. It also learns of new subnets.
    fn restart(&mut self) {
        self.cloud = Cloud::new(self.settings(), "west", Environment::default()).unwrap();
    }

    /// A prefix such as `1.0/26`: in the subnet for interfaces, and outside it for routes.
    fn pods(&self, end: &str) -> IpNetwork {
        net(&format!(
            "10.{}.{end}",
            u8::from(self.delivery == Delivery::Routes)
        ))
    }

    /// The addresses that the mock delivers to a machine.
    fn reaching(&self, machine: &str) -> BTreeSet<IpAddr> {
        let delivered = self
            .mock
            .delivered()
            .into_iter()
            .filter(|delivered| delivered.machine == machine);
        addresses(delivered.map(|delivered| delivered.prefix))
    }

    /// Assigns all of `prefix`.
    async fn assign(&self, id: &str, prefix: IpNetwork) -> Machine {
        let assigned = self.cloud.assign(id, &[prefix]).await.unwrap();
        assert_eq!(assigned.shortfall, None);
        assert!(assigned.machine.has(prefix), "{assigned:?}");
        assigned.machine
    }
}
