//! Entry point of `clustermesh`.

fn main() -> std::process::ExitCode {
    clustermesh_cli::main()
}
