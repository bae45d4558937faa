//! Shares the listeners and the network namespace with the node's other proxies, so that an upgrade closes none of them.
//!
//! The proxy that holds a file lock is the *owner*. Only it opens and closes sockets, and it publishes them through a
//! [feed]. Any other proxy follows that feed and accepts from the same sockets. When the owner
//! ends, for whatever reason, a follower gets the lock. So a new version that crashes takes no listener with it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clustermesh_process::feed::{self, Change, Entries, Entry, Feed};
use clustermesh_process::{Drain, Listener};
use clustermesh_proxy_core::feed::{DIRECTORY_NAME, LOCK_NAME};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tracing::info;

const SOCKET_NAME: &str = "handover.sock";
const FOLLOWERS_MAX: usize = 8;
const LOCK_POLLED_EVERY: Duration = Duration::from_millis(50);
/// Time for followers to take the last sockets, and then the lock.
const LEAVE_WITHIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Role {
    /// It has neither the lock nor the owner's sockets.
    #[default]
    Starting,
    Follower,
    Owner,
    /// It only finishes its connections.
    Ended,
}

#[derive(Default)]
struct State {
    role: Role,
    /// One descriptor each. Proxies of different versions must agree on the keys.
    held: Entries<()>,
}

/// The shared file descriptors. Clones share them.
#[derive(Clone, Default)]
pub struct Sockets {
    state: watch::Sender<State>,
    feed: Feed<()>,
    /// This proxy has the agent's configuration, and accepts connections.
    is_serving: watch::Sender<bool>,
}

impl Sockets {
    /// Becomes owner or follower. After the drain has begun, it leaves the sockets to the others.
    ///
    /// # Errors
    /// It cannot use its directory in `run_dir`.
    pub fn share(run_dir: &Path, drain: &Drain) -> anyhow::Result<Self> {
        let directory = run_dir.join(DIRECTORY_NAME);
        let open = || {
            DirBuilder::new().recursive(true).create(run_dir)?;
            let mut private = DirBuilder::new();
            private.recursive(true).mode(0o700).create(&directory)?;
            File::create(directory.join(LOCK_NAME))
        };
        let lock = open().with_context(|| format!("cannot write to {}", directory.display()))?;
        let sockets = Self::default();
        let socket = directory.join(SOCKET_NAME);
        let run = sockets.clone().run(lock, socket, drain.clone());
        drain.spawn("handover", run);
        Ok(sockets)
    }

    async fn run(self, lock: File, socket: PathBuf, drain: Drain) -> anyhow::Result<()> {
        tokio::select! {
            biased;
            locked = wait_for_lock(&lock) => locked.context("cannot lock the proxy's directory")?,
            () = self.follow(&socket) => {}
            () = drain.draining() => {
                self.end();
                return Ok(());
            }
        }
        // The earlier owner has left one.
        let _ = std::fs::remove_file(&socket);
        let listener = UnixListener::bind(&socket).with_context(|| socket.display().to_string())?;
        let listener = Listener::queueing("the hand-over socket", listener, FOLLOWERS_MAX);
        info!("this proxy now opens and closes the node's listeners");
        self.state.send_modify(|state| state.role = Role::Owner);
        let own = async {
            tokio::select! {
                () = self.publish() => {}
                () = drain.draining() => {}
            }
            let _ = timeout(LEAVE_WITHIN, self.feed.publish(self.end())).await;
            drop(lock);
            // A follower disconnects when it has the lock.
            let mut followed = self.feed.serving();
            let _ = timeout(LEAVE_WITHIN, followed.wait_for(|is| !is)).await;
        };
        tokio::select! {
            () = self.feed.clone().serve(listener, |(): ()| {}) => {}
            () = own => {}
        }
        // Otherwise a port would stay bound after the successor has closed it.
        self.feed.publish(Entries::new()).await;
        Ok(())
    }

    async fn follow(&self, socket: &Path) {
        // The owner binds its socket a moment after it has taken the lock.
        sleep(LOCK_POLLED_EVERY).await;
        info!("another proxy runs on this node; sharing its listeners until it ends");
        let (_no_events, events) = mpsc::channel::<()>(1);
        let apply = |change: Change<()>| {
            self.state.send_replace(State {
                role: Role::Follower,
                held: Entries::clone(&change.entries),
            });
            let mut is_serving = self.is_serving.subscribe();
            // The owner takes the confirmation as the sign that it may end.
            async move { drop(is_serving.wait_for(|is| *is).await) }
        };
        feed::follow(socket, None, events, apply).await;
    }

    async fn publish(&self) {
        let mut state = self.state.subscribe();
        loop {
            let held = state.borrow_and_update().held.clone();
            let publish = async {
                self.feed.publish(held).await;
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = publish => {}
                _ = state.changed() => {}
            }
        }
    }

    fn end(&self) -> Entries<()> {
        let ended = State {
            role: Role::Ended,
            held: Entries::new(),
        };
        self.state.send_replace(ended).held
    }

    fn role(&self) -> Role {
        self.state.borrow().role
    }

    pub(crate) fn is_owner(&self) -> bool {
        self.role() == Role::Owner
    }

    /// Returns a function that waits for the next change of the role or the sockets.
    pub(crate) fn changes(&self) -> impl AsyncFnMut() + use<> {
        let mut state = self.state.subscribe();
        async move || drop(state.changed().await)
    }

    /// Whether it has the owner's sockets, or may open its own.
    pub(crate) fn has_role(&self) -> bool {
        matches!(self.role(), Role::Follower | Role::Owner)
    }

    /// Lets the owner end.
    pub(crate) fn note_serving(&self) {
        self.is_serving.send_replace(true);
    }

    /// Waits until another proxy accepts from the same sockets.
    pub(crate) async fn until_shared(&self) {
        if self.role() != Role::Follower {
            // The sender lives in `self`.
            let _ = self.feed.serving().wait_for(|is| *is).await.map(drop);
        }
    }

    pub(crate) async fn until_owner(&self) {
        let mut state = self.state.subscribe();
        // The sender lives in `self`.
        let _ = state.wait_for(|of| of.role == Role::Owner).await.map(drop);
    }

    /// Waits until this proxy accepts no more connections.
    pub(crate) async fn until_ended(&self) {
        let mut state = self.state.subscribe();
        // The sender lives in `self`.
        let _ = state.wait_for(|of| of.role == Role::Ended).await.map(drop);
    }

    pub(crate) fn get(&self, key: &str) -> Option<Arc<OwnedFd>> {
        let state = self.state.borrow();
        state.held.get(key)?.descriptors.first().cloned()
    }

    /// Only the owner's call has an effect.
    pub(crate) fn insert(&self, key: &str, descriptor: Arc<OwnedFd>) {
        let entry = Entry {
            value: (),
            descriptors: vec![descriptor],
        };
        if self.is_owner() {
            self.state
                .send_modify(|state| drop(state.held.insert(key.to_owned(), entry)));
        }
    }

    /// Only the owner's call has an effect.
    fn retain(&self, keep: impl Fn(&str) -> bool) {
        self.state.send_if_modified(|state| {
            let before = state.held.len();
            if state.role == Role::Owner {
                state.held.retain(|key, _| keep(key));
            }
            state.held.len() != before
        });
    }
}

async fn wait_for_lock(lock: &File) -> io::Result<()> {
    loop {
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => sleep(LOCK_POLLED_EVERY).await,
            outcome => return Ok(outcome?),
        }
    }
}

/// Stops accepting when it is dropped. Open connections go on.
struct Accepting(Arc<OwnedFd>, AbortHandle);

impl Drop for Accepting {
    fn drop(&mut self) {
        self.1.abort();
    }
}

/// The listeners of one user of the proxy.
pub(crate) struct Ports {
    /// The keys are this, and the port.
    prefix: &'static str,
    sockets: Sockets,
    accepting: BTreeMap<u16, Accepting>,
}

impl Ports {
    pub(crate) const fn new(prefix: &'static str, sockets: Sockets) -> Self {
        Self {
            prefix,
            sockets,
            accepting: BTreeMap::new(),
        }
    }

    /// Closes the listeners of all other ports.
    pub(crate) fn keep_only(&mut self, wanted: &BTreeSet<u16>) {
        self.accepting.retain(|port, _| wanted.contains(port));
        self.sockets.retain(|key| {
            let port = key.strip_prefix(self.prefix);
            port.is_none_or(|port| port.parse().is_ok_and(|port| wanted.contains(&port)))
        });
    }

    /// Runs `accept` on the port's shared listener, unless it runs already. The owner calls `open` if there is none.
    pub(crate) fn serve<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        port: u16,
        open: impl FnOnce() -> io::Result<OwnedFd>,
        accept: impl FnOnce(TcpListener) -> io::Result<F>,
    ) -> io::Result<()> {
        self.serve_socket(port, open, |socket| {
            accept(TcpListener::from_std(socket.into())?)
        })
    }

    /// The same for any kind of socket.
    pub(crate) fn serve_socket<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        port: u16,
        open: impl FnOnce() -> io::Result<OwnedFd>,
        accept: impl FnOnce(OwnedFd) -> io::Result<F>,
    ) -> io::Result<()> {
        let key = format!("{}{port}", self.prefix);
        if self.sockets.is_owner() && self.sockets.get(&key).is_none() {
            self.sockets.insert(&key, Arc::new(open()?));
        }
        let Some(shared) = self.sockets.get(&key) else {
            self.accepting.remove(&port);
            return Ok(());
        };
        let known = self.accepting.get(&port);
        if known.is_none_or(|known| !Arc::ptr_eq(&known.0, &shared)) {
            let (accept, sockets) = (accept(shared.try_clone()?)?, self.sockets.clone());
            // The drain counts connections from the end on, so none may be accepted later.
            let task = tokio::spawn(async move {
                tokio::select! {
                    biased;
                    () = sockets.until_ended() => {}
                    () = accept => {}
                }
            });
            let task = task.abort_handle();
            self.accepting.insert(port, Accepting(shared, task));
        }
        Ok(())
    }
}
