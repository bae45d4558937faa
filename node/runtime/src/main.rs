//! `clustermesh-runtime`.

fn main() -> std::process::ExitCode {
    clustermesh_runtime::main()
}
