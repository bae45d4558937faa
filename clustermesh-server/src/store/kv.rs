//! Keys as the services use them: ranges, puts, deletes, transactions, compactions.

use clustermesh_api::etcd::rpc::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, request_op,
};
use clustermesh_core::auth::Access;
use clustermesh_core::pb::{Author, proposal::Command};
use clustermesh_core::{Outcome, State, check, is_read_only, must_see_all};
use prost::Message;
use tonic::Status;

use super::Store;
use crate::status::{kv_status, mixed_up};

/// Keys that are read at once: writers wait for one or two milliseconds.
const PAGE_KEYS: i64 = 5_000;

impl Store {
    /// `KV.Range`.
    ///
    /// # Errors
    /// etcd's.
    pub async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Status> {
        match self.range_in_pages(request).await? {
            Some(response) => Ok(response),
            None => self.range_at_once(request).await,
        }
    }

    /// Many keys, all at one revision, without keeping writers waiting until the last of them. `None` for few, where
    /// the order or a filter needs to see all at once, and when a compaction overtakes.
    async fn range_in_pages(
        &self,
        request: &RangeRequest,
    ) -> Result<Option<RangeResponse>, Status> {
        let wanted = if request.limit > 0 {
            request.limit
        } else {
            i64::MAX
        };
        if request.count_only || wanted <= PAGE_KEYS || must_see_all(request) {
            return Ok(None);
        }
        let mut page = RangeRequest {
            limit: PAGE_KEYS,
            ..request.clone()
        };
        let (first, revision) = self.read_range(&page, |state| state.range(&page)).await?;
        let mut found = first.map_err(|error| kv_status(&error))?;
        if page.revision <= 0 {
            page.revision = revision;
        }
        page.serializable = true;
        while found.more {
            let left = wanted.saturating_sub(i64::try_from(found.kvs.len()).unwrap_or(i64::MAX));
            let Some(last) = found.kvs.last().filter(|_| left > 0) else {
                break;
            };
            page.key = [&last.key, b"\0".as_slice()].concat().into();
            page.limit = left.min(PAGE_KEYS);
            tokio::task::yield_now().await;
            let (next, _) = self
                .read_range(&page, |state| state.range_page(&page))
                .await?;
            let Ok(next) = next else {
                return Ok(None);
            };
            found.kvs.extend(next.kvs);
            found.more = next.more;
        }
        found.header = Some(self.header(revision));
        Ok(Some(found))
    }

    async fn range_at_once(&self, request: &RangeRequest) -> Result<RangeResponse, Status> {
        let read = |state: &State| state.range(request);
        let (response, revision) = self.read_range(request, read).await?;
        let mut response = response.map_err(|error| kv_status(&error))?;
        response.header = Some(self.header(revision));
        Ok(response)
    }

    /// Calls `read` on a state from which the request may be answered. Returns its result and the state's revision.
    pub(super) async fn read_range<T>(
        &self,
        request: &RangeRequest,
        read: impl FnOnce(&State) -> T,
    ) -> Result<(T, i64), Status> {
        check::check_range(request).map_err(|error| kv_status(&error))?;
        if request.serializable {
            self.check_not_diverged()?;
        } else {
            self.linearize().await?;
        }
        self.read(|state| {
            self.permit_on(state, |state, actor| {
                let (key, range_end) = (&request.key, &request.range_end);
                state
                    .auth()
                    .check_range(actor, key, range_end, Access::Read)
            })?;
            Ok((read(state), state.revision()))
        })
    }

    /// `KV.Put`.
    ///
    /// # Errors
    /// etcd's.
    pub async fn put(&self, request: PutRequest) -> Result<PutResponse, Status> {
        check::check_put(&request).map_err(|error| kv_status(&error))?;
        check_size(&request)?;
        match self.propose(Command::Put(request)).await? {
            (Outcome::Put(mut response), header) => {
                response.header = Some(header);
                Ok(response)
            }
            _ => Err(mixed_up()),
        }
    }

    /// `KV.DeleteRange`.
    ///
    /// # Errors
    /// etcd's.
    pub async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        check::check_delete_range(&request).map_err(|error| kv_status(&error))?;
        check_size(&request)?;
        match self.propose(Command::DeleteRange(request)).await? {
            (Outcome::DeleteRange(mut response), header) => {
                response.header = Some(header);
                Ok(response)
            }
            _ => Err(mixed_up()),
        }
    }

    /// `KV.Txn`.
    ///
    /// # Errors
    /// etcd's.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        check::check_txn(&request).map_err(|error| kv_status(&error))?;
        check_size(&request)?;
        if is_read_only(&request) {
            if is_serializable(&request) {
                self.check_not_diverged()?;
            } else {
                self.linearize().await?;
            }
            let (response, revision) = self.read(|state| {
                self.permit_on(state, |state, actor| {
                    state.check_txn_permitted(actor, &request)
                })?;
                Ok::<_, Status>((state.read_txn(&request), state.revision()))
            })?;
            let mut response = response.map_err(|error| kv_status(&error))?;
            response.header = Some(self.header(revision));
            return Ok(response);
        }
        self.txn_planned(request).await
    }

    /// A transaction that the server itself planned: bound by the log's limits only.
    ///
    /// # Errors
    /// etcd's.
    pub async fn txn_planned(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        self.txn_for(request, Vec::new()).await
    }

    /// The same, where `authors` have asked for some of the keys.
    pub(crate) async fn txn_for(
        &self,
        request: TxnRequest,
        authors: Vec<Author>,
    ) -> Result<TxnResponse, Status> {
        self.admit_own(&request).await;
        let mut proposal = self.proposal(Command::Txn(request))?;
        proposal.authors.splice(..0, authors);
        match self.commit(proposal).await? {
            (Outcome::Txn(mut response), header) => {
                response.header = Some(header);
                Ok(response)
            }
            _ => Err(mixed_up()),
        }
    }

    /// [`Self::txn_planned`] for what only the leader writes, while this replica leads.
    ///
    /// # Errors
    /// etcd's; `Unavailable` where another replica leads.
    pub async fn txn_as_leader(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        self.admit_own(&request).await;
        match self.propose_as_leader(Command::Txn(request)).await? {
            (Outcome::Txn(mut response), header) => {
                response.header = Some(header);
                Ok(response)
            }
            _ => Err(mixed_up()),
        }
    }

    /// `KV.Compact`.
    ///
    /// # Errors
    /// etcd's.
    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse, Status> {
        self.permit_admin()?;
        match self.propose(Command::Compact(request)).await? {
            (Outcome::Compact(mut response), header) => {
                response.header = Some(header);
                Ok(response)
            }
            _ => Err(mixed_up()),
        }
    }
}

/// Every range of the transaction may be served from what is applied here.
fn is_serializable(request: &TxnRequest) -> bool {
    // etcd: compares are always linearizable here.
    request.compare.is_empty()
        && request
            .success
            .iter()
            .chain(&request.failure)
            .all(is_serializable_op)
}

fn is_serializable_op(op: &RequestOp) -> bool {
    match &op.request {
        Some(request_op::Request::RequestRange(range)) => range.serializable,
        Some(request_op::Request::RequestTxn(txn)) => is_serializable(txn),
        _ => false,
    }
}

fn check_size(request: &impl Message) -> Result<(), Status> {
    check::check_size(request.encoded_len()).map_err(|error| kv_status(&error))
}
