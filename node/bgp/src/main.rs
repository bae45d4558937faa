//! `clustermesh-bgp`.

fn main() -> std::process::ExitCode {
    clustermesh_process::stamp!();
    clustermesh_bgp::main()
}
