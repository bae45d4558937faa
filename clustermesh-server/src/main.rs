//! Entry point of `clustermesh-server`.

fn main() -> std::process::ExitCode {
    clustermesh_server::program::main()
}
