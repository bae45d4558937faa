//! A connection to the name of a headless service, which may lead to any of its pods.

use clustermesh_node_core::records::PROTOCOL_UDP;

use crate::view::View;
use crate::world::{World, find, outside};
use crate::{Explanation, Question, finish};

/// Has one way for each pod that the name leads to. Without a port, the service's first one is meant.
/// `None` unless the source is known and the destination is a headless service.
#[must_use]
pub fn explain_headless(world: &World, question: &Question) -> Option<Explanation> {
    let (name, declaration) = world.service(&question.destination.name)?;
    if !declaration.is_headless {
        return None;
    }
    let worlds = std::slice::from_ref(world);
    let sources = find(worlds, &question.source, true);
    let first = sources.first()?;
    let view = View {
        request: question.request.as_ref(),
        ..View::new(worlds, world, &first.node, question.protocol)
    };
    let mut backends = view.model.named_backends(name, declaration);
    backends.retain(|backend| backend.is_chosen);
    let has_family = |is_v4: bool| {
        backends
            .iter()
            .any(|backend| backend.address.is_ipv4() == is_v4)
    };
    let from = sources
        .iter()
        .find(|source| has_family(source.address.is_ipv4()))
        .unwrap_or(first);
    let mut ways = Vec::new();
    for backend in backends
        .iter()
        .filter(|backend| backend.address.is_ipv4() == from.address.is_ipv4())
    {
        let declared = backend
            .ports
            .iter()
            .find(|port| port.is_udp == (question.protocol == PROTOCOL_UDP));
        let port = question.destination.port.or(declared.map(|port| port.port));
        let to = world
            .at(backend.address)
            .unwrap_or_else(|| outside(backend.address));
        ways.push(view.way(from, &to, port));
    }
    Some(finish(worlds, from, None, ways))
}
