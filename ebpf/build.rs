//! Compiles the datapath's eBPF programs (`programs/`).

mod compile;

fn main() {
    let layout_next = std::env::var_os("CARGO_FEATURE_LAYOUT_NEXT").is_some();
    compile::run(&compile::Object {
        package: "clustermesh-ebpf-programs",
        binary: "clustermesh-bpf",
        feature: layout_next.then_some("layout-next"),
        sources: &[
            "programs/src",
            "programs/Cargo.toml",
            "abi/src",
            "abi/Cargo.toml",
        ],
    });
}
