//! Entry point of `clustermesh-kubernetes`.

fn main() -> std::process::ExitCode {
    clustermesh_process::stamp!();
    clustermesh_kubernetes::program::main()
}
