//! Entry point of `clustermesh-wireguard`.

fn main() -> std::process::ExitCode {
    clustermesh_process::stamp!();
    clustermesh_encryption::program::main()
}
