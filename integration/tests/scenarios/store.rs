//! The replicated store: backups, faults under load, and etcd's behaviour.

mod backup;
mod differential;
mod etcdctl;
mod faults;
mod inspection;
mod wiped;
