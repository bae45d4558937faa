//! `clustermesh-proxy`.

fn main() -> std::process::ExitCode {
    clustermesh_proxy::program::main()
}
