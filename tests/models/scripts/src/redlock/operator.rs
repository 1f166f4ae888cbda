//! An operator who takes the lock away from its holder, properly or by deleting keys.

use super::node::{Node, Request};
use super::scenario::Health;
use super::world::World;

pub(super) fn intervene(world: &World) {
    if world.random.percent(70) {
        force_unlock(world);
    } else {
        delete_keys(world);
    }
}

/// Mirrors `admin::force_unlock`. The snapshot is instantaneous, but each revocation is late or lost.
fn force_unlock(world: &World) {
    let is_up = |node: &&Node| node.health.get() == Health::Up;
    let mut nodes = Vec::from_iter(world.nodes.iter().filter(is_up));
    while nodes.len() > world.scenario.quorum() {
        nodes.remove(world.random.below(nodes.len()));
    }
    let Some(vote) = nodes[0].vote(world).map(|vote| vote.to_owned()) else {
        return;
    };
    if nodes
        .iter()
        .any(|n| n.vote(world).as_deref() != Some(&vote))
    {
        return;
    }
    let token = nodes.iter().filter_map(|node| node.stored_token()).max();
    let request = Request {
        script: "redlock/force_unlock",
        args: vec![vote, token.unwrap_or(0).to_string()],
    };
    for id in 0..world.nodes.len() {
        if !world.strikes(world.scenario.faults.loss) {
            let (request, link) = (request.clone(), world.scenario.links[0][id]);
            let delay = if world.strikes(20) {
                world.random.delay()
            } else {
                link
            };
            world.after(delay, move |w| w.nodes[id].revoke(w, &request));
        }
    }
}

fn delete_keys(world: &World) {
    for node in world.nodes.iter().filter(|_| world.random.percent(60)) {
        node.delete_lock(world);
    }
}
