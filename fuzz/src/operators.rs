//! Input from operators and container runtimes: manifests, the server's configuration, a CNI network configuration.

use std::path::Path;

use clustermesh_api::manifest::Manifest;
use clustermesh_decisions::MapReader;
use clustermesh_decisions::manifests::plan_apply;
use clustermesh_node_core::endpoints::{chain, cni};
use clustermesh_server::config::Config;

use crate::agents::commit;
use crate::{manifests, peers};

pub(crate) fn files(bytes: &[u8]) -> bool {
    let Some((kind, text)) = bytes.split_first() else {
        return false;
    };
    match kind % 3 {
        0 => std::str::from_utf8(text).is_ok_and(apply),
        1 => std::str::from_utf8(text)
            .is_ok_and(|text| Config::parse(text, Path::new("/etc/server.toml")).is_ok()),
        _ => {
            let chains = chain::appended("10-net.conflist", text, "", "").is_ok();
            let runs = chain::Running::from_cache(text).is_some();
            let config = cni::Config::from_json(text);
            config.is_ok_and(|config| config.chained_addresses("eth0").is_ok()) || chains || runs
        }
    }
}

fn apply(text: &str) -> bool {
    // `check` reads the same files, document by document.
    let documents = manifests::repository::split(text).into_iter();
    assert_eq!(String::from_iter(documents.map(|(_, text)| text)), text);
    let (objects, _) = manifests::repository::read(text);
    assert!(objects.iter().all(|object| object["kind"].is_string()));
    let Ok(manifests) = manifests::parse(text) else {
        return false;
    };
    let jsons: Vec<_> = manifests.iter().map(Manifest::to_json).collect();
    for (manifest, json) in manifests.iter().zip(&jsons) {
        let again = Manifest::from_json(json);
        assert!(
            again.as_ref().is_ok_and(|again| again == manifest),
            "{manifest:?} became {again:?}"
        );
    }
    let mut reader = MapReader::new();
    let settings = peers::settings();
    let plan = plan_apply(&reader, &settings, &jsons, 1);
    if commit(&mut reader, plan).is_some() {
        // Applying the same manifests again changes nothing.
        let again = plan_apply(&reader, &settings, &jsons, 2);
        let writes = again.map(|plan| plan.txn.writes().len());
        assert!(matches!(writes, Ok(0)), "{writes:?}: {text}");
    }
    true
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let seed = |kind: u8, text: &str| [&[kind], text.as_bytes()].concat();
    vec![
        seed(
            0,
            "apiVersion: clustermesh.io/v1\nkind: Service\nmetadata:\n  name: cart\n  namespace: shop\n  annotations:\n    service.cilium.io/global: \"true\"\nspec:\n  selector: {app: cart}\n  ports:\n  - {name: http, port: 80, targetPort: 8080}\n---\napiVersion: clustermesh.io/v1\nkind: Workload\nmetadata: {name: cart-0, namespace: shop, labels: {app: cart}}\nspec: {}\n",
        ),
        seed(0, "- &a {b: 1}\n- *a\n---\n# not a manifest\nx: !!str y\n"),
        seed(
            1,
            "data_dir = \"/d\"\nlisten_client = \"0.0.0.0:2379\"\nquota_bytes = 1\n[cluster]\nname = \"c1\"\nid = 1\npod_cidr_v4 = \"10.1.0.0/16\"\nservice_cidr_v4 = \"10.96.1.0/24\"\n[tls]\nca = \"ca.crt\"\ncert = \"s.crt\"\nkey = \"s.key\"\n[compaction]\nmode = \"periodic\"\nretention = \"30m\"\n[replica]\nname = \"r1\"\nlisten_peer = \"0.0.0.0:2380\"\nclient_urls = [\"https://s1:2379\"]\ninitial_cluster = [\"r1=https://s1:2380\"]\n[[peers]]\nname = \"c2\"\nendpoints = [\"s:2379\"]\nca = \"a\"\ncert = \"b\"\nkey = \"c\"\n",
        ),
        seed(
            2,
            r#"{"cniVersion":"1.0.0","name":"net","plugins":[{"type":"ptp","ipam":{"type":"host-local"}}]}"#,
        ),
        seed(
            2,
            r#"{"containerId":"c","ifName":"eth0","networkName":"net","cniArgs":[["K8S_POD_NAMESPACE","a"],["K8S_POD_NAME","b"]],"result":{"interfaces":[{"name":"eth0","sandbox":"/n"}],"ips":[{"interface":0,"address":"10.1.0.2/24"}]}}"#,
        ),
        seed(
            2,
            r#"{"cniVersion":"1.1.0","name":"mesh","type":"clustermesh-cni","socket":"/run/x","cni.dev/valid-attachments":[{"containerID":"c","ifname":"eth0"}]}"#,
        ),
    ]
}
