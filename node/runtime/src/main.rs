//! `clustermesh-runtime`.

fn main() -> std::process::ExitCode {
    clustermesh_process::stamp!();
    clustermesh_runtime::main()
}
