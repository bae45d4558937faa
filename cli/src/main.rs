//! Entry point of `clustermesh`.

fn main() -> std::process::ExitCode {
    clustermesh_process::stamp!();
    clustermesh_cli::main()
}
