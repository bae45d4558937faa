//! The Secrets of an installation, and the loops that follow objects of Kubernetes. The server, its helpers and the CLI share them.

pub mod calls;
pub mod reconciler;
pub mod stored;
