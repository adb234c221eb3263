//! Relaying of bytes and of the end of each direction.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::sync::mpsc;
use std::time::Duration;

use socket2::SockRef;

use super::harness::{Backend, LONG, Service, read_to_end};

#[test]
fn a_backend_may_send_first() {
    let backend = Backend::new(|mut stream| {
        stream.write_all(b"220 ready").unwrap();
        let mut answer = [0; 4];
        stream.read_exact(&mut answer).unwrap();
        stream.write_all(&answer).unwrap();
    });
    let service = Service::start(&[(backend.address, 1)]);
    let mut client = service.connect();
    let mut banner = [0; 9];
    client.read_exact(&mut banner).unwrap();
    assert_eq!(&banner, b"220 ready");
    client.write_all(b"EHLO").unwrap();
    assert_eq!(read_to_end(&mut client), "EHLO");
}

#[test]
fn a_client_receives_the_answer_after_it_has_closed_its_direction() {
    let backend = Backend::new(|mut stream| {
        let question = read_to_end(&mut stream);
        stream
            .write_all(question.to_uppercase().as_bytes())
            .unwrap();
    });
    let service = Service::start(&[(backend.address, 1)]);
    let mut client = service.connect();
    client.write_all(b"question").unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_to_end(&mut client), "QUESTION");
}

#[test]
fn a_backend_receives_data_after_it_has_closed_its_direction() {
    let (sender, received) = mpsc::sync_channel(1);
    let backend = Backend::new(move |mut stream| {
        stream.write_all(b"that's all").unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        sender.send(read_to_end(&mut stream)).unwrap();
    });
    let service = Service::start(&[(backend.address, 1)]);
    let mut client = service.connect();
    assert_eq!(read_to_end(&mut client), "that's all");
    client.write_all(b"thank you").unwrap();
    drop(client);
    assert_eq!(received.recv_timeout(LONG).unwrap(), "thank you");
    service.wait_until_idle();
}

#[test]
fn eight_megabytes_in_each_direction_at_once_arrive_unchanged() {
    const SIZE: usize = 8 << 20;
    let sample =
        |seed: usize| -> Vec<u8> { (0..SIZE).map(|i| ((i ^ i >> 8) + seed) as u8).collect() };
    let backend = Backend::new(move |mut stream| {
        let mut writer = stream.try_clone().unwrap();
        let sending = std::thread::spawn(move || {
            writer.write_all(&sample(2)).unwrap();
            writer.shutdown(Shutdown::Write).unwrap();
        });
        let mut received = Vec::new();
        stream.read_to_end(&mut received).unwrap();
        assert!(received == sample(1));
        sending.join().unwrap();
    });
    let service = Service::start(&[(backend.address, 1)]);
    let mut client = service.connect();
    let mut writer = client.try_clone().unwrap();
    let sending = std::thread::spawn(move || {
        writer.write_all(&sample(1)).unwrap();
        writer.shutdown(Shutdown::Write).unwrap();
    });
    let mut received = Vec::new();
    client.read_to_end(&mut received).unwrap();
    assert!(received == sample(2));
    sending.join().unwrap();
    service.wait_until_idle();
    let bytes = service.service_counters().bytes;
    assert_eq!((bytes.received, bytes.sent), (SIZE as u64, SIZE as u64));
}

#[test]
fn a_client_that_does_not_read_stops_the_backend_and_later_receives_everything() {
    // More than the kernel's socket buffers on both sides hold at their default maximum size.
    const BOUND: usize = 48 << 20;
    let (sender, total_sent) = mpsc::sync_channel(1);
    let backend = Backend::new(move |mut stream| {
        stream
            .set_write_timeout(Some(Duration::from_millis(500)))
            .unwrap();
        let chunk = [7; 16 * 1024];
        let mut total = 0;
        while total < 2 * BOUND {
            match stream.write(&chunk) {
                Ok(count) => total += count,
                Err(_) => break,
            }
        }
        sender.send(total).unwrap();
    });
    let service = Service::start(&[(backend.address, 1)]);
    let mut client = service.connect();
    let sent = total_sent.recv_timeout(LONG).unwrap();
    assert!(
        sent < BOUND,
        "{sent} bytes accepted for a client that does not read"
    );
    let mut received = Vec::new();
    client.read_to_end(&mut received).unwrap();
    assert_eq!(received.len(), sent);
}

#[test]
fn data_after_urgent_data_arrives() {
    let echo = Backend::echo();
    let service = Service::start(&[(echo.address, 1)]);
    for _ in 0..20 {
        let mut client = service.connect();
        client.write_all(b"before").unwrap();
        SockRef::from(&client).send_out_of_band(b"!").unwrap();
        client.write_all(b"after").unwrap();
        let mut answer = [0; 11];
        client.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, b"beforeafter");
    }
}
