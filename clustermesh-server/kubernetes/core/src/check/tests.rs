use clustermesh_kubernetes_admin::certificates::check_pair;

use super::*;

const OBJECTS: &str = "
- {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: plain, annotations: {nginx.ingress.kubernetes.io/auth-type: basic, nginx.ingress.kubernetes.io/auth-secret: users}},
   spec: {ingressClassName: nginx, tls: [{secretName: tls}], defaultBackend: {service: {name: web, port: {name: http}}}}}
- {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: mirror, annotations: {nginx.ingress.kubernetes.io/mirror-target: a}}, spec: {}}
- {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: broken}, spec: {rules: 7}}
- {apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: alone}, spec: {parentRefs: [{name: absent, sectionName: https}], rules: [{backendRefs: [{name: web, port: 80}]}]}}
- {apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: behind}, spec: {parentRefs: [{name: guarded}], rules: [{}]}}
- {apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: guarded}, spec: {gatewayClassName: envoy, listeners: [{name: a, port: 80, protocol: HTTP}]}}
- {apiVersion: gateway.envoyproxy.io/v1alpha1, kind: SecurityPolicy, metadata: {name: sso}, spec: {targetRef: {kind: Gateway, name: guarded}}}
- {apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {namespace: b, name: meshed}, spec: {gatewayClassName: istio, listeners: [{name: a, port: 80, protocol: HTTP}]}}
- {apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {namespace: b, name: nothing}, spec: {}}
- {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {}}}
- {apiVersion: cilium.io/v2, kind: CiliumClusterwideNetworkPolicy, metadata: {name: odd}, spec: {endpointSelector: {}, ingress: 7}}
- {apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {namespace: lb, name: pool}, spec: {addresses: [192.0.2.0/24], novelty: 1}}
- {apiVersion: cilium.io/v1alpha1, kind: TracingPolicy, metadata: {name: probe}, spec: {kprobes: 7}}
- {apiVersion: traefik.io/v1alpha1, kind: IngressRoute, metadata: {name: foreign}}
- {apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {namespace: lb, name: unfit}, spec: {addresses: 7}}
- {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: around}, spec: {rules: [{http: {paths: [{path: '/(', pathType: ImplementationSpecific, backend: {}}]}}]}}
- {apiVersion: networking.k8s.io/v1, kind: ingress, metadata: {name: typo}}
- {apiVersion: apps/v1, kind: Deployment, metadata: {name: other}}
- 7
";

#[test]
fn each_object_gets_the_result_of_the_controllers_translation() {
    for (is_complete, full, refused) in [
        (
            false,
            "alone plain deny",
            "odd guarded behind unfit around broken foreign probe typo",
        ),
        (
            true,
            "deny",
            "odd guarded alone behind unfit around broken plain foreign probe typo",
        ),
    ] {
        let input = Input {
            objects: serde_saphyr::from_str(OBJECTS).unwrap(),
            is_complete,
            has_secrets: is_complete,
            cluster: "east".to_owned(),
            namespace: "mesh".to_owned(),
            ..Input::default()
        };
        let report = check(input, check_pair).unwrap();
        let names = |verdict: Verdict| {
            let found = report.findings.values().filter(|of| {
                of.result == verdict && of.reasons.is_empty() == (verdict == Verdict::Full)
            });
            Vec::from_iter(found.map(|of| of.name.as_str())).join(" ")
        };
        assert_eq!(
            [Verdict::Full, Verdict::Differently, Verdict::Refused].map(names),
            [full, "meshed pool mirror", refused],
            "{report:#?}"
        );
    }
}

fn reasons(object: &str) -> (Verdict, String) {
    let input = Input {
        objects: vec![serde_saphyr::from_str(object).unwrap()],
        ..Input::default()
    };
    let (_, found) = check(input, check_pair)
        .unwrap()
        .findings
        .pop_first()
        .unwrap();
    (found.result, Vec::from_iter(found.reasons).join("\n"))
}

#[test]
fn a_type_error_names_the_whole_path_of_its_field() {
    let (result, said) = reasons(
        "{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: a}, \
         spec: {parentRefs: [{name: g}], rules: [{backendRefs: [{name: web, port: '80'}]}]}}",
    );
    assert_eq!(result, Verdict::Refused);
    assert!(
        said.contains("spec.rules[0].backendRefs[0].port: invalid type"),
        "{said}"
    );
}

#[test]
fn a_policy_that_may_be_partly_enforced_is_named() {
    let http = "ingress: [{toPorts: [{ports: [{port: '80', protocol: TCP}], rules: {http: [{method: GET}]}}]}]";
    for (rules, expected, reason) in [
        (
            "ingressDeny: [{fromEntities: [all]}]",
            Verdict::Differently,
            "own node",
        ),
        (http, Verdict::Full, "proxy.enabled"),
    ] {
        let (result, said) = reasons(&format!(
            "{{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy, metadata: {{name: a}}, spec: {{endpointSelector: {{}}, {rules}}}}}"
        ));
        assert_eq!(result, expected, "{said}");
        assert!(said.contains(reason), "{said}");
    }
}
