//! The chart's values, as the controller's pod gets them.

use serde_json::Value;

use super::*;

/// The controller's pod for these values, and its environment.
fn controller(values: &[&str]) -> (Value, Environment) {
    let values = Vec::from_iter(values.iter().map(|pair| (*pair).to_owned()));
    let text = clustermesh_kubernetes_admin::chart::render("mesh", "", &values).unwrap();
    let mut objects = text.split("\n---\n");
    let deployment = objects.find(|one| one.contains("kind: Deployment"));
    let deployment: Value = serde_saphyr::from_str(deployment.unwrap()).unwrap();
    let template = &deployment["spec"]["template"];
    let pod = template["spec"].clone();
    let variables = pod["containers"][0]["env"].as_array().unwrap().iter();
    let variables = variables.filter_map(|one| {
        let field = one["valueFrom"]["fieldRef"]["fieldPath"].as_str();
        let value = match field.and_then(|field| field.split('\'').nth(1)) {
            Some(annotation) => template["metadata"]["annotations"][annotation].as_str()?,
            None => one["value"].as_str()?,
        };
        Some((one["name"].as_str()?.to_owned(), value.to_owned()))
    });
    let environment = Environment(variables.collect());
    (pod, environment)
}

/// The first call fails before it dials anything: the proxy's URL is malformed, or the CA file is not mounted.
#[tokio::test]
async fn the_drivers_get_the_servers_proxy_and_the_mounted_ca_file() {
    let proxy =
        "server.config=https_proxy = 'socks5://u:hunter2@127.0.0.1:1'\nno_proxy = ''\n[log]";
    for (value, expected) in [
        (proxy, "`https_proxy` is not http://"),
        ("cloud.caConfigMap=corp", MOUNTED_CA_FILE),
        ("server.config=https_proxy = u:hunter2", "is not TOML"),
    ] {
        let (pod, environment) = controller(&[
            "cloud.provider=gcp",
            "cloud.project=shop",
            "podAnnotations={a: b}",
            "cloud.endpoints={api: 'https://127.0.0.1:1', metadata: 'https://127.0.0.1:1'}",
            value,
        ]);
        let args = CloudArgs {
            cloud: environment.0.get("CLOUD").cloned(),
            cloud_pod_cidr: vec!["10.244.0.0/16".parse().unwrap()],
        };
        let error = match args.open("main", environment) {
            Ok(opened) => {
                let (cloud, _) = opened.unwrap();
                let answer = cloud.inspect("gce://shop/a/n1").await;
                answer.unwrap_err().to_string()
            }
            Err(error) => format!("{error:#}"),
        };
        assert!(
            error.contains(expected) && !error.contains("hunter2"),
            "{error}"
        );
        if expected == MOUNTED_CA_FILE {
            let (mount, volume) = (&pod["containers"][0]["volumeMounts"][1], &pod["volumes"][1]);
            assert_eq!(mount["name"], volume["name"]);
            assert_eq!(volume["configMap"]["name"], "corp");
            let directory = mount["mountPath"].as_str().unwrap();
            assert_eq!(format!("{directory}/ca.crt"), MOUNTED_CA_FILE);
        }
    }
}

#[test]
fn a_client_id_without_a_tenant_names_a_managed_identity() {
    for (tenant, is_federated) in [("cloud.tenantID=", false), ("cloud.tenantID=t", true)] {
        let values = ["cloud.provider=azure", "cloud.clientID=c", tenant];
        let (_, Environment(variables)) = controller(&values);
        assert_eq!(variables["AZURE_CLIENT_ID"], "c");
        for name in ["AZURE_TENANT_ID", "AZURE_FEDERATED_TOKEN_FILE"] {
            assert_eq!(variables.contains_key(name), is_federated, "{name}");
        }
    }
}

#[test]
fn the_programs_take_the_values_of_a_cloud() {
    let values = [
        "cloud.provider=gcp",
        "cloud.project=shop",
        "cloud.workloadIdentityProvider=projects/1",
        "cloud.credentialsSecret=key",
        "cloud.clientID=1",
        "cloud.serviceAccountAnnotations={a: b}",
        "cloud.endpoints={api: 'http://127.0.0.1:1', metadata: 'http://127.0.0.1:1'}",
    ];
    let text = clustermesh_kubernetes_admin::chart::render("mesh", "", &values.map(str::to_owned))
        .unwrap();
    let objects = text
        .split("\n---\n")
        .map(|one| serde_saphyr::from_str(one).expect(one));
    let objects: Vec<Value> = objects.collect();
    let pod = &objects
        .iter()
        .find(|one| one["kind"] == "Deployment")
        .unwrap()["spec"]["template"];
    let controller = &pod["spec"]["containers"][0];
    assert_eq!(pod["spec"]["volumes"].as_array().unwrap().len(), 3);
    assert_eq!(controller["envFrom"][0]["secretRef"]["name"], "key");
    let mut variables = controller["env"].as_array().unwrap().iter();
    let json = &variables.find(|one| one["name"] == "CLOUD").unwrap()["value"];
    let args = CloudArgs {
        cloud: json.as_str().map(str::to_owned),
        cloud_pod_cidr: vec!["10.244.0.0/16".parse().unwrap()],
    };
    assert!(args.open("main", Default::default()).unwrap().is_some());
    for line in [
        "cloud_addresses = true",
        "--cloud-node-mask-size=25",
        "--cloud-pod-cidr=10.244.0.0/16",
    ] {
        assert!(text.contains(line), "{line}");
    }
}
