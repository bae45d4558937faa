//! Gives an author in the history to commands that change running daemons, and no record.

use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use clustermesh_api::etcd::rpc::PutRequest;
use clustermesh_api::keys::COMMAND_KEY;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::connect::connect;
use crate::global::GlobalArgs;
use crate::output;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// A failure is only a note, because people use these commands when the store is broken.
pub async fn record(global: &GlobalArgs, name: &str, action: &str, fields: Value) {
    // The history skips a write that changes nothing, and the time makes a repeated command differ.
    let value =
        json!({"name": name, "action": action, "fields": fields, "time": SystemTime::now()});
    let request = PutRequest {
        key: COMMAND_KEY.into(),
        value: value.to_string().into(),
        ..PutRequest::default()
    };
    let written = async { anyhow::Ok(connect(global).await?.put(request).await?) };
    let answer = timeout(ANSWER_TIMEOUT, written).await;
    if let Err(error) = answer.context("the store does not answer").flatten() {
        output::note(&format!(
            "the history has no entry for this command: {error:#}"
        ));
    }
}
