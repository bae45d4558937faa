//! Runtime security: records with a process's own bytes, a client's filters, TracingPolicies, and the kernel's BTF.

use std::sync::{Arc, LazyLock};

use clustermesh_api::manifest::Manifest;
use clustermesh_api::tetragon::{Filter, GetEventsRequest};
use clustermesh_runtime_core::btf::{BtfError, KernelLayout};
use clustermesh_runtime_core::events::Names;
use clustermesh_runtime_core::filter::Filters;
use clustermesh_runtime_core::local::{Edit, LocalPolicies};
use clustermesh_runtime_core::policy::{Kernel, Policy};
use clustermesh_runtime_core::record::Record;
use clustermesh_runtime_core::table::Plan;
use prost::Message as _;

const POLICY: &str = r#"{"apiVersion":"cilium.io/v1alpha1","kind":"TracingPolicy","metadata":{"name":"a"},"spec":{"kprobes":[
    {"call":"sys_execve","args":[{"index":0,"type":"string"}],"selectors":[{"matchActions":[{"action":"Sigkill"}],
    "matchArgs":[{"operator":"Postfix","values":["/nc"]}],"matchBinaries":[{"operator":"NotIn","values":["/bin/sh"]}]}]}]}}"#;

static BTF: LazyLock<Vec<u8>> =
    LazyLock::new(|| std::fs::read("/sys/kernel/btf/vmlinux").unwrap_or_default());
/// The running kernel, at both levels.
static KERNELS: LazyLock<[Option<Kernel<'static>>; 2]> =
    LazyLock::new(|| [false, true].map(|is_full| Kernel::new(&BTF, is_full).ok()));

pub(crate) fn input(bytes: &[u8]) -> bool {
    let Some((kind, bytes)) = bytes.split_first() else {
        return false;
    };
    match kind % 8 {
        0 => Record::decode(bytes).is_some_and(|record| {
            let process = &record.process;
            let directory = record.thread.as_ref().map(|of| &of.directory);
            for text in [&process.binary, &process.arguments]
                .into_iter()
                .chain(directory)
            {
                assert!(!text.contains(char::is_control), "{text:?}");
            }
            let events = Names::default().events(&record);
            assert!(events.iter().all(|of| of.parts().is_some()), "{events:?}");
            !events.is_empty()
        }),
        1 => GetEventsRequest::decode(bytes).is_ok_and(|request| Filters::new(request).is_ok()),
        2 => {
            let Ok(Manifest::TracingPolicy(manifest)) = Manifest::from_json(bytes) else {
                return false;
            };
            let policies = KERNELS
                .iter()
                .flatten()
                .filter_map(|kernel| Policy::read(&manifest, kernel).ok());
            let plan = Plan::new(policies.map(Arc::new).collect());
            for point in plan.points() {
                assert_ne!(plan.entries(point).0.firsts[0], 0, "{manifest:?}");
            }
            plan.id != 0
        }
        4 => {
            let yaml = String::from_utf8_lossy(bytes).into_owned();
            LocalPolicies::default().edit(Edit::Add(yaml), &[]).is_ok()
        }
        _ => KernelLayout::read(bytes) != Err(BtfError::Format),
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let request = GetEventsRequest {
        allow_list: vec![Filter {
            binary_regex: vec!["^/usr/(s?bin)/.*sh$".to_owned()],
            ..Filter::default()
        }],
        ..GetEventsRequest::default()
    };
    // A header, then the struct `cgroup` with a member of the same name.
    let btf = [0xeb9f, 24, 0, 24, 24, 8, 1, 4 << 24 | 1, 8, 1, 0, 0].map(u32::to_ne_bytes);
    vec![
        [&[0, 1][..], &[0; 512]].concat(),
        [&[1][..], &*request.encode_to_vec()].concat(),
        [&[2][..], POLICY.as_bytes()].concat(),
        [&[4][..], POLICY.as_bytes()].concat(),
        [&[3][..], btf.as_flattened(), &b"\0cgroup\0"[..]].concat(),
    ]
}
