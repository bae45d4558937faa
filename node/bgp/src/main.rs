//! `clustermesh-bgp`.

fn main() -> std::process::ExitCode {
    clustermesh_bgp::main()
}
