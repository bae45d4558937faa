//! The last report of each machine about the program of its agent. Agents do not read these records.

use bytes::Bytes;
use clustermesh_rpc::v1::Hello;
use serde::{Deserialize, Serialize};

use crate::draft::Draft;
use crate::reader::Reader;

/// Longer texts of a machine are cut.
const TEXT_CHARS_MAX: usize = 400;

/// See [`clustermesh_rpc::v1::AgentProgram`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Program {
    pub version: String,
    pub architecture: String,
    pub sha256: String,
    pub refusal: String,
    pub on_trial: bool,
    pub failure: String,
    pub failed_rollout: u64,
}

pub(crate) fn key(node: &str) -> Bytes {
    format!("clustermesh.io/alloc/upgrades/programs/{node}").into()
}

pub(crate) fn read(reader: &dyn Reader, node: &str) -> Option<Program> {
    serde_json::from_slice(&reader.get(&key(node))?.value).ok()
}

/// Stores the program in a machine's Hello.
pub(crate) fn note(draft: &mut Draft<'_>, hello: &Hello) {
    let Some(said) = &hello.program else {
        draft.delete(key(&hello.node));
        return;
    };
    let cut = |text: &str| -> String {
        let letters = text.chars().take(TEXT_CHARS_MAX);
        letters.filter(|letter| !letter.is_control()).collect()
    };
    let program = Program {
        version: cut(&hello.agent_version),
        architecture: cut(&said.architecture),
        sha256: cut(&said.sha256),
        refusal: cut(&said.refusal),
        on_trial: said.on_trial,
        failure: cut(&said.failure),
        failed_rollout: said.failed_rollout,
    };
    let value = serde_json::to_vec(&program).unwrap_or_default();
    draft.put(key(&hello.node), value);
}
