//! How nodes find each other.

use std::fmt::Write;

use chinthe_lab::{ConfigSource, Sandbox};

use crate::harness::{Outcome, Test};
use crate::problems::await_none;
use crate::scene::{self, FAILOVER, POST, Scene, VIP};
use crate::sniffer::Sniffer;

pub(crate) const TESTS: &[Test] = &[
    Test::inside("discovery::nodes_without_seeds_find_each_other_by_multicast", without_seeds),
    Test::inside("discovery::nodes_with_many_vips_meet_and_send_no_packet_above_1200_bytes", small_packets),
];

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

fn small_packets(sandbox: Sandbox) -> Outcome {
    let mut text = POST.to_owned();
    for host in 110..150 {
        write!(text, "\n[[vip]]\nname = 'w{host}'\naddress = '192.168.56.{host}'\ninterface = 'eth1'\n")?;
        writeln!(text, "priority = {{ ha1 = 101 }}\nadvertisement_interval = '500ms'")?;
    }
    let lab = scene::post(sandbox).config(ConfigSource::Text(text)).without_daemons().start()?;
    let mut sniffer = Sniffer::at(lab.machine("ha2")?)?;
    lab.nodes().iter().try_for_each(chinthe_lab::Node::start)?;
    await_none(&lab, &["ha1", "ha2"])?;
    // The headers of IPv6 and UDP have 48 bytes.
    let longest = sniffer.heard().iter().map(|packet| packet.payload.len() + 48).max();
    assert_eq!(longest, Some(1200));
    Ok(())
}
