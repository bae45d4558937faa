//! Network namespaces in which the proxy opens sockets. A socket stays in its namespace, whichever thread uses it.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::hash::{Hash, Hasher};
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use anyhow::Context as _;
use nix::sched::{CloneFlags, setns, unshare};
use tracing::error;

const OF_THIS_THREAD: &str = "/proc/thread-self/ns/net";

/// A network namespace. Only clones are equal.
#[derive(Clone, Debug)]
pub struct Namespace(pub Arc<OwnedFd>);

impl Namespace {
    /// Creates one that lives as long as this value, or a socket in it.
    ///
    /// # Errors
    /// The process lacks `CAP_SYS_ADMIN`.
    pub fn create() -> io::Result<Self> {
        let _back = Return::here()?;
        unshare(CloneFlags::CLONE_NEWNET)?;
        Ok(Self(Arc::new(File::open(OF_THIS_THREAD)?.into())))
    }

    /// That of the pod behind this interface. Equal namespaces share pooled connections.
    pub(crate) fn of_pod(ifindex: u32, path: &str, address: IpAddr) -> anyhow::Result<Self> {
        /// Only connections hold a namespace, so it does not outlive its pod for long.
        static OPEN: Mutex<BTreeMap<u32, Weak<OwnedFd>>> = Mutex::new(BTreeMap::new());
        let mut open = OPEN.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = open.get(&ifindex).and_then(Weak::upgrade) {
            return Ok(Self(known));
        }
        let namespace = Self(Arc::new(clustermesh_netlink::open_namespace(Path::new(
            path,
        ))?));
        // A path below /proc may be that of another process by now.
        let bound = namespace.enter(|| UdpSocket::bind((address, 0)));
        bound.with_context(|| format!("cannot use {address} in {path}"))?;
        open.retain(|_, of| of.strong_count() > 0);
        open.insert(ifindex, Arc::downgrade(&namespace.0));
        Ok(namespace)
    }

    /// Runs `work` with this thread in the namespace.
    ///
    /// # Errors
    /// The process lacks `CAP_SYS_ADMIN`, or `work` has failed.
    pub fn enter<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let _back = Return::here()?;
        setns(self, CloneFlags::CLONE_NEWNET)?;
        work()
    }
}

impl AsFd for Namespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl PartialEq for Namespace {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Namespace {}

impl Hash for Namespace {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).hash(state);
    }
}

/// Takes the thread back to its namespace when dropped.
struct Return(Rc<File>);

impl Return {
    fn here() -> io::Result<Self> {
        thread_local! {
            /// It spares each connection a lookup in /proc. No caller enters one namespace from within another.
            static HOME: OnceCell<Rc<File>> = const { OnceCell::new() };
        }
        HOME.with(|home| {
            if let Some(known) = home.get() {
                return Ok(Self(Rc::clone(known)));
            }
            let opened = Rc::new(File::open(OF_THIS_THREAD)?);
            Ok(Self(Rc::clone(home.get_or_init(|| opened))))
        })
    }
}

impl Drop for Return {
    fn drop(&mut self) {
        // Without the privilege the thread has not left.
        if let Err(error) = setns(&*self.0, CloneFlags::CLONE_NEWNET)
            && error != nix::Error::EPERM
        {
            error!(%error, "cannot return to the proxy's network namespace; exiting");
            std::process::abort();
        }
    }
}
