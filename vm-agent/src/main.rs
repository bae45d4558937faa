//! Entry point of `clustermesh-vm`.

fn main() -> std::process::ExitCode {
    clustermesh_process::stamp!();
    clustermesh_vm_agent::main()
}
