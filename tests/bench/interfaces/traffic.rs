//! The commands and endpoints that show recent traffic, after each node has had clients.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use anyhow::Result;
use chinthe_lab::{Lab, Node};

use crate::meter::{Meter, prepare};
use crate::shape::Shape;

/// Round robin gives each of so many backends of a service a client.
const CLIENTS_PER_SERVICE: usize = 100;

pub(crate) fn measure(lab: &Lab, holder: &Node, shape: Shape, meter: &mut Meter<'_>) -> Result<()> {
    let command = |words: &str| -> Command {
        let mut command = holder.command();
        command.args(words.split(' '));
        command
    };
    // A service at `0.0.0.0` also serves the clients of a backup's own address.
    for node in lab.nodes() {
        for port in shape.ports() {
            let clients = CLIENTS_PER_SERVICE.min(shape.backends);
            for _ in 0..clients.div_ceil(shape.nodes) {
                let mut client = TcpStream::connect((node.machine().address(), port))?;
                client.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
                client.read_to_end(&mut Vec::new())?;
            }
        }
    }
    prepare(command("status"))?;
    meter.time_on_clock("status with traffic (clock)", |_| Ok(command("status")))?;
    meter.time_on_clock("status of a service (clock)", |_| Ok(command("status s0")))?;
    meter.time("status with traffic", |_| Ok(command("status")))?;
    meter.time_path("/api/v1/history", holder.machine())?;
    meter.record_page_size("size of the page with traffic", holder.machine())
}
