use super::tracing::{Subject, TextMatch, Values};
use super::*;
use crate::manifest::Manifest;

fn read(kind: &str, spec: &Value) -> Result<TracingPolicyManifest, String> {
    let json =
        json!({"apiVersion": VERSION, "kind": kind, "metadata": {"name": "a"}, "spec": spec});
    match Manifest::from_json(json.to_string().as_bytes()) {
        Ok(Manifest::TracingPolicy(policy)) => Ok(policy),
        other => Err(other.unwrap_err().to_string()),
    }
}

/// It has the defaults that Tetragon's CRD fills in.
fn forbidding() -> Value {
    json!({"hostSelector": null, "containerSelector": {}, "options": [], "kprobes": [{
        "call": "security_bprm_creds_from_file", "syscall": false, "return": false,
        "args": [{"index": 0, "type": "nop"}, {"index": 1, "type": "file", "maxData": false, "resolve": ""}],
        "selectors": [{
            "matchArgs": [{"index": 1, "operator": "NotPrefix", "values": ["/usr/"]}],
            "matchBinaries": [{"operator": "In", "values": ["/bin/sh"], "followChildren": false}],
            "matchActions": [{"action": "Sigkill"}]}]}]})
}

#[test]
fn a_policy_with_the_defaults_of_tetragons_crd_is_read_and_stored_whole() {
    let policy = read(KIND_TRACING_POLICY, &forbidding()).unwrap();
    let stored = TracingPolicyManifest::decode(&policy.encode()).unwrap();
    assert_eq!(stored, policy);
    let conditions = &policy.hooks().unwrap()[0].selectors[0].conditions;
    let read = conditions
        .iter()
        .map(|c| (c.subject, c.values.clone(), c.is_negated));
    let expected = [
        (
            Subject::Argument(0, None),
            Values::Texts(TextMatch::Prefix, vec!["/usr/".into()]),
            true,
        ),
        (
            Subject::Binary(1),
            Values::Texts(TextMatch::Equal, vec!["/bin/sh".into()]),
            false,
        ),
    ];
    assert_eq!(Vec::from_iter(read), expected);
    assert!(policy.enforces());
}

#[test]
fn only_a_reporting_policy_of_the_cluster_loses_its_namespace() {
    let namespace = |kind: &str, spec: &Value| {
        let json = json!({"apiVersion": VERSION, "kind": kind, "metadata": {"namespace": "shop", "name": "a"}, "spec": spec});
        match Manifest::from_json(json.to_string().as_bytes()) {
            Ok(Manifest::TracingPolicy(policy)) => policy.metadata.namespace,
            other => other.unwrap_err().to_string(),
        }
    };
    let reporting = json!({"kprobes": [{"call": "sys_dup"}]});
    assert_eq!(namespace(KIND_TRACING_POLICY, &reporting), "default");
    assert_eq!(namespace("TracingPolicyNamespaced", &reporting), "shop");
    assert!(namespace(KIND_TRACING_POLICY, &forbidding()).contains("remove the namespace"));
}

#[test]
fn only_a_cluster_wide_policy_follows_kernel_pointers() {
    let spec = json!({"kprobes": [{"call": "security_file_open", "syscall": false,
        "args": [{"index": 0, "type": "uint32", "resolve": "f_cred.euid.val"}]}]});
    read(KIND_TRACING_POLICY, &spec).unwrap();
    let error = read("TracingPolicyNamespaced", &spec).unwrap_err();
    assert!(error.contains("resolve can follow pointers"), "{error}");
}

#[test]
fn a_namespaced_policy_sees_only_the_data_of_its_pods() {
    let hook = |call, kind, returns| json!({"kprobes": [{"call": call, "return": returns, "args": [{"index": 0, "type": kind}]}]});
    for own in [
        hook("vfs_write", "file", false),
        hook("security_file_permission", "file", true),
        hook("security_kernel_module_request", "string", false),
        hook("sys_chdir", "string", true),
    ] {
        read("TracingPolicyNamespaced", &own).unwrap();
    }
    let of_task = json!([{"source": "current_task", "type": "int", "resolve": "real_parent.pid"}]);
    let untrack = json!([{"matchActions": [{"action": "UntrackSock"}]}]);
    let mut tracking = hook("tcp_close", "sock", false);
    tracking["kprobes"][0]["selectors"] = untrack;
    for (spec, said) in [
        (
            hook("tcp_set_state", "sock", false),
            "other namespaces' processes",
        ),
        (
            json!({"tracepoints": [{"subsystem": "sched", "event": "sched_switch", "raw": true}]}),
            "other namespaces' processes",
        ),
        (hook("tcp_close", "sock", true), "freed and reused"),
        (
            hook("security_sb_mount", "string", false),
            "kernel's memory",
        ),
        (
            hook("security_inode_readlink", "dentry", false),
            "kernel's memory",
        ),
        (
            json!({"kprobes": [{"call": "sys_dup", "data": of_task}]}),
            "resolve can follow",
        ),
        (tracking, "tracked sockets"),
        (
            json!({"kprobes": [{"call": "sys_dup", "selectors": [{"matchActions": [{"action": "DnsLookup", "argFqdn": "a.test"}]}]}]}),
            "node's network",
        ),
    ] {
        read(KIND_TRACING_POLICY, &spec).unwrap();
        let error = read("TracingPolicyNamespaced", &spec).unwrap_err();
        assert!(error.contains(said), "{spec}: {error}");
    }
}

#[test]
fn an_enforcer_acts_only_on_the_calls_that_it_lists() {
    let spec = |enforced: &str, action: Value| {
        json!({"lists": [{"name": "dups", "values": ["sys_dup", "sys_dup3", "__ia32_sys_dup"]}],
            "enforcers": [{"calls": [enforced]}],
            "tracepoints": [{"subsystem": "raw_syscalls", "event": "sys_enter", "args": [{"index": 4, "type": "syscall64"}],
                "selectors": [{"matchArgs": [{"index": 0, "operator": "InMap", "values": ["list:dups"]}], "matchActions": [action]}]}]})
    };
    let kill = json!({"action": "NotifyEnforcer", "argSig": 9, "argError": -1});
    let policy = read(KIND_TRACING_POLICY, &spec("list:dups", kill.clone())).unwrap();
    let selector = &policy.hooks().unwrap()[0].selectors[0];
    assert_eq!((selector.signal, selector.error), (9, 0));
    assert!(selector.caveat.unwrap().contains("finishes first"));
    let deny = json!({"action": "NotifyEnforcer", "argError": -1});
    for (spec, said) in [
        (spec("sys_dup", kill), "enforcers must list"),
        (spec("list:dups", deny), "cannot deny"),
        (
            spec("list:dups", json!({"action": "NotifyEnforcer"})),
            "argSig",
        ),
    ] {
        let error = read(KIND_TRACING_POLICY, &spec).unwrap_err();
        assert!(error.contains(said), "{spec}: {error}");
    }
}

#[test]
fn terminal_escapes_of_an_author_stay_text() {
    let (escape, shown) = ("a\u{1b}[2J\u{202e}\n", r"a\u{1b}[2J\u{202e}");
    let mut spec = json!({"kprobes": [{"call": "sys_dup", "message": escape, "tags": [escape],
        "args": [{"index": 0, "type": "int", "label": escape}]}]});
    let hook = &read(KIND_TRACING_POLICY, &spec).unwrap().hooks().unwrap()[0];
    assert_eq!(
        [&hook.message, &hook.tags[0], &hook.arguments[0].label],
        [shown; 3]
    );
    spec[escape] = json!(true);
    let error = read(KIND_TRACING_POLICY, &spec).unwrap_err();
    assert!(
        error.contains(shown) && !error.contains(char::is_control),
        "{error:?}"
    );
}

#[test]
fn monitor_mode_and_a_hook_without_selectors_kill_nothing() {
    let mut monitored = forbidding();
    monitored["options"] = json!([{"name": "policy-mode", "value": "monitor"}]);
    let plain = json!({"lsmhooks": [{"hook": "bprm_check_security"}]});
    for spec in [monitored, plain] {
        assert!(!read(KIND_TRACING_POLICY, &spec).unwrap().enforces());
    }
}

#[test]
fn a_namespaced_policy_selects_only_pods_of_its_namespace() {
    let mut spec = forbidding();
    spec["podSelector"] = json!({"matchLabels": {"app": "web"}});
    let web = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
    let namespaced = read("TracingPolicyNamespaced", &spec).unwrap();
    assert!(namespaced.selects("default", &web));
    assert!(!namespaced.selects("default", &BTreeMap::new()));
    assert!(!namespaced.selects("shop", &web));
    spec["podSelector"] = json!({"matchLabels": {"io.kubernetes.pod.namespace": "shop"}});
    let of_cluster = read(KIND_TRACING_POLICY, &spec).unwrap();
    assert!(of_cluster.selects("shop", &web) && !of_cluster.selects("default", &web));
}

#[test]
fn everything_else_is_refused_with_its_field_and_reason() {
    let (hook, selector) = ("/kprobes/0", "/kprobes/0/selectors/0");
    let term = "/kprobes/0/selectors/0/matchArgs/0";
    let actions = |action: Value| (selector, "matchActions", json!([action]));
    for ((parent, field, value), said) in [
        (("", "uprobes", json!([{}])), "spec.uprobes: not"),
        (("", "hostSelector", json!({})), "only to pods"),
        (
            ("", "kprobes", json!([])),
            "TracingPolicy a: spec: needs kprobes",
        ),
        (
            (
                "",
                "containerSelector",
                json!({"matchLabels": {"image": "a"}}),
            ),
            "use name or repo",
        ),
        (
            (
                "",
                "containerSelector",
                json!({"matchLabel": {"name": "a"}}),
            ),
            "matchLabel: unknown",
        ),
        (
            actions(json!({"action": "GetUrl", "argUrl": "http://a/b\r\nc: d"})),
            "argUrl",
        ),
        (("", "options", json!([{"name": "x"}])), "options[0]"),
        ((hook, "call", json!("tcp_conect")), "\"tcp_conect\" is not"),
        (
            (hook, "call", json!("a\u{1b}[2J")),
            "not the name of a function",
        ),
        ((hook, "call", json!("sys_write")), "a system call has"),
        ((hook, "call", json!("list:none")), "lists has no"),
        (("/kprobes/0/args/1", "type", json!("fiel")), "use nop, int"),
        (
            (
                selector,
                "matchCapabilities",
                json!([{"operator": "In", "values": ["CAP_X"]}]),
            ),
            "CAP_CHOWN",
        ),
        ((hook, "selector", json!([{}])), "selector: unknown"),
        (
            (hook, "selectors", json!(vec![json!({}); 1_000])),
            "at most 64",
        ),
        (
            ("/kprobes/0/args/1", "type", json!("sock")),
            "1 of type file",
        ),
        ((selector, "matchPIDs", json!([{}])), "matchPIDs[0].values"),
        (
            (selector, "matchBinaries", json!([{"operator": "In"}])),
            "stop every binary",
        ),
        ((term, "index", json!(0)), "that args declares"),
        ((term, "operator", json!("Mask")), "\"Mask\" is not"),
        ((term, "values", json!(["a\0b"])), "only at its end"),
        ((term, "values", json!([{}])), "must be a text"),
        (actions(json!({"action": "TrackSock"})), "of type sock"),
        (
            (selector, "matchReturnActions", json!([{"action": "Post"}])),
            "needs return: true",
        ),
        (
            (
                "",
                "tracepoints",
                json!([{"subsystem": "sched", "event": "sched_switch", "args": [{"index": 5, "type": "int"}]}]),
            ),
            "set raw: true",
        ),
        ((term, "values", json!(["/".repeat(4_096)])), "240 bytes"),
        (
            actions(json!({"action": "Override", "argError": 0})),
            "argError",
        ),
        (
            actions(json!({"action": "Post", "rateLimit": "1d"})),
            "rateLimit",
        ),
    ] {
        let mut spec = forbidding();
        spec.pointer_mut(parent).unwrap()[field] = value;
        let error = read(KIND_TRACING_POLICY, &spec).unwrap_err();
        assert!(error.contains(said), "{field}: {error}");
    }
}
