//! Entry point of `clustermesh-vm`.

fn main() -> std::process::ExitCode {
    clustermesh_vm_agent::main()
}
