//! Serves the crate `clustermesh-egress-gw` from the records, the state file and the settings.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use anyhow::Context as _;
use clustermesh_conditions::catalogue::features::EGRESS_GATEWAY_FAILS;
use clustermesh_ebpf::Error;
use clustermesh_ebpf::abi::CONFIG_EGRESS_FAST;
use clustermesh_egress_gw::{Agent, Faults, Holder, LogFile, Numbers, Owner, State};
use clustermesh_node_core::egress::{deciding, may_have_next};
use clustermesh_process::TlsConnection;
use futures_util::future::BoxFuture;
use serde_json::json;

use super::{EgressFeature, LOG_DIR};
use crate::base::tls_port::machine_key;
use crate::flows::hubble::Lines;
use crate::kernel::host;

impl Agent for EgressFeature {
    fn state(&self) -> State {
        let fast_devices = self.gateway_devices.borrow().clone();
        let packet_bytes = self.node.signals.underlay.borrow().pod_mtu;
        let inner = self.lock();
        State {
            numbers: inner.service.numbers.clone(),
            taken: inner.taken.clone(),
            devices: inner.devices.keys().cloned().collect(),
            fast_devices,
            packet_bytes,
        }
    }

    fn source_ports(&self) -> Option<RangeInclusive<u16>> {
        self.source_ports.borrow().clone()
    }

    fn forward(&self) -> BoxFuture<'static, anyhow::Result<()>> {
        Box::pin(async { Ok(host::ensure_forwarding(true).await?) })
    }

    fn set_fast(&self, is_fast: bool) -> Result<(), Error> {
        if *self.is_fast_gateway.borrow() != is_fast {
            self.node.settings.set_flag(CONFIG_EGRESS_FAST, is_fast)?;
            self.is_fast_gateway.send_replace(is_fast);
        }
        Ok(())
    }

    fn set_ready(&self, numbers: &Numbers, is_ready: bool) {
        let mut inner = self.lock();
        let service = &mut inner.service;
        if service.is_ready != is_ready || service.numbers != *numbers {
            (service.is_ready, service.numbers) = (is_ready, numbers.clone());
            inner.is_due = true;
            drop(inner);
            self.run_round();
        }
    }

    fn set_faults(&self, faults: &Faults) {
        let whole = (!faults.all.is_empty()).then(|| (String::new(), &faults.all));
        let single = faults
            .policies
            .iter()
            .map(|(name, fault)| (format!("egress policy {name}"), fault));
        let found = whole.into_iter().chain(single).map(|(object, fault)| {
            EGRESS_GATEWAY_FAILS.raise(
                object,
                format!("this node cannot be the egress gateway: {fault}"),
            )
        });
        self.findings.replace("gateway", found);
        let mut inner = self.lock();
        inner.faults.clone_from(faults);
        self.publish_report(&inner);
    }

    fn set_taken(&self, ip: IpAddr, is_taken: bool) {
        let mut inner = self.lock();
        if is_taken {
            inner.taken.insert(ip);
        } else {
            inner.taken.remove(&ip);
        }
        self.store(&mut inner);
        // Rounds take this lock.
        drop(inner);
        self.node.files.flush();
    }

    fn set_devices(&self, found: BTreeMap<String, Vec<IpAddr>>) {
        let mut inner = self.lock();
        let mut has_changed = false;
        for (name, addresses) in found {
            if let Some(held) = inner.devices.get_mut(&name) {
                has_changed |= held.replace(addresses) != *held;
            }
        }
        if has_changed {
            inner.is_due = true;
            drop(inner);
            self.run_round();
        }
    }

    fn owner(&self, identity: u32, from: IpAddr, to: IpAddr) -> Option<Owner> {
        let model = self.node.reconciler.snapshot();
        let model = model.as_ref()?;
        let subject = model.policies().subjects.get(&identity)?;
        let node = model.node_of_pod(from);
        let pods = (identity, subject);
        let policy = deciding(model.egress_policies(), pods, node.as_ref(), to)?.to_string();
        let labels: BTreeMap<&str, &str> = subject.labels().collect();
        let mut pod = json!({"namespace": subject.namespace(), "labels": labels});
        if let Some(name) = model.pod_at(from) {
            pod["name"] = json!(*name.name);
            pod["cluster"] = json!(*name.cluster);
        }
        Some(Owner { policy, pod })
    }

    fn open_log(&self) -> anyhow::Result<Option<Box<dyn LogFile + '_>>> {
        // A round announces the duty before it publishes its snapshot, in which the log looks up the pods.
        self.run_round();
        if self.log.bytes_max == 0 {
            return Ok(None);
        }
        let directory = self.node.config.state_dir.join(LOG_DIR);
        std::fs::create_dir_all(&directory).with_context(|| directory.display().to_string())?;
        Ok(Some(Box::new(Lines::open(&self.log)?)))
    }

    fn holders(&self) -> BTreeMap<String, Holder> {
        let (config, model) = (&self.node.config, self.node.reconciler.snapshot());
        let Some(model) = model.as_ref() else {
            return BTreeMap::new();
        };
        let holders = may_have_next(model.egress_policies(), &config.cluster, &config.node);
        let holders = holders.into_iter().filter_map(|(node, addresses)| {
            let underlay = model.underlay_of(&config.cluster, node)?;
            Some((
                node.to_owned(),
                Holder {
                    underlay,
                    addresses,
                },
            ))
        });
        holders.collect()
    }

    fn addresses_for(&self, node: &str, connection: &TlsConnection) -> BTreeSet<IpAddr> {
        let key = machine_key(connection);
        let (config, model) = (&self.node.config, self.node.reconciler.snapshot());
        let model = model
            .as_ref()
            .filter(|model| model.is_member(node, key.as_deref()));
        let next = model.map(|model| may_have_next(model.egress_policies(), &config.cluster, node));
        next.and_then(|mut next| next.remove(config.node.as_str()))
            .unwrap_or_default()
    }

    fn is_node(&self, ip: IpAddr) -> bool {
        let model = self.node.reconciler.snapshot();
        model.as_ref().is_some_and(|model| model.is_underlay(ip))
    }
}

impl LogFile for Lines<'_> {
    fn add(&mut self, line: &str) -> io::Result<()> {
        Lines::add(self, line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Lines::flush(self)
    }
}
