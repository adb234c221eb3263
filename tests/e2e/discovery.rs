//! Nodes whose configuration names no other node.

use chinthe_lab::{ConfigSource, Sandbox};

use crate::harness::{Outcome, Test};
use crate::problems::await_none;
use crate::scene::{self, FAILOVER, POST, Scene, VIP};

pub(crate) const TESTS: &[Test] =
    &[Test::inside("discovery::nodes_without_seeds_find_each_other_by_multicast", without_seeds)];

fn without_seeds(sandbox: Sandbox) -> Outcome {
    let text =
        format!("[cluster]\nname = 'myweb'\nseeds = []\n{}", &POST[POST.find("[[vip]]").ok_or("no VIP")?..]);
    let scene = Scene::of(scene::post(sandbox).nodes(3).config(ConfigSource::Text(text)))?;
    await_none(&scene.lab, &["ha1", "ha2", "ha3"])?;
    let ha1 = scene.node("ha1")?;
    scene.moves_to("ha3", FAILOVER, |_| ha1.kill9_daemon())?;
    scene.assert_one_answerer();
    // A VIP that is left on the host must not keep the node from finding its own address.
    ha1.machine().add_address(VIP, 32)?;
    ha1.start()?;
    Ok(scene.await_home()?)
}
