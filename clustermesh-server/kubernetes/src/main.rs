//! Entry point of `clustermesh-kubernetes`.

fn main() -> std::process::ExitCode {
    clustermesh_kubernetes::program::main()
}
