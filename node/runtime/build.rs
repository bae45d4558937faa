//! Compiles the eBPF programs of `ebpf/runtime`.

#[path = "../../ebpf/compile.rs"]
mod compile;

fn main() {
    compile::run(&compile::Object {
        package: "clustermesh-ebpf-runtime",
        binary: "clustermesh-runtime-bpf",
        feature: Some("programs"),
        sources: &["../../ebpf/runtime/src", "../../ebpf/runtime/Cargo.toml"],
    });
}
