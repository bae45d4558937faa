//! The server itself raises the conditions of its store, so that metrics and the history have them.

use std::time::Duration;

use clustermesh_api::etcd::rpc::alarm_request::AlarmAction;
use clustermesh_api::etcd::rpc::maintenance_client::MaintenanceClient;
use clustermesh_api::etcd::rpc::{AlarmRequest, AlarmType};
use clustermesh_client::Client;

use crate::group::Group;
use crate::support::{Pki, soon};

/// This call makes no pass, so the server must find the condition unasked.
async fn until_listed(client: &Client, code: &str, count: usize) {
    soon(&format!("{count} of {code}"), async {
        loop {
            if let Ok(list) = client.conditions().await
                && list
                    .entries
                    .iter()
                    .filter(|entry| entry.code == code)
                    .count()
                    == count
            {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_lists_a_lost_replica_and_an_alarm() {
    let pki = Pki::new();
    let mut group = Group::start(&pki);
    let leader = group.leader(&[0, 1, 2]).await;
    let clients = [group.client(leader), group.client((leader + 1) % 3)];
    for (action, count) in [(AlarmAction::Activate, 1), (AlarmAction::Deactivate, 0)] {
        let alarm = AlarmRequest {
            action: action.into(),
            // The leader would disarm a replica's alarm, because there is space.
            member_id: 7,
            alarm: AlarmType::Nospace.into(),
        };
        MaintenanceClient::new(clients[0].channel())
            .alarm(alarm)
            .await
            .unwrap();
        for client in &clients {
            until_listed(client, "store-alarm", count).await;
            until_listed(client, "replica-unreachable", 0).await;
        }
    }
    group.replicas[(leader + 2) % 3].kill();
    for client in &clients {
        until_listed(client, "replica-unreachable", 1).await;
    }
}
