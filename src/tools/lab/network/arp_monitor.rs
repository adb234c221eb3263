//! The ARP monitor: sends ARP requests or neighbour solicitations for a VIP from its own machine
//! and records the answers.
//!
//! It shares no code with the daemon, so that an error there can't hide itself.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Read, Write};
use std::mem;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::sync::mpsc::{self, TryRecvError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, Protocol, SockAddr, SockAddrStorage, Socket, Type};

use super::arp::{self, ARP, Frame, REPLY};
use super::discovery::{self, ALL_NODES, Advertisement, IPV6};
use super::machine::{INTERFACE, Machine, address, ipv6};
use super::net::Mac;
use crate::error::LabError;
use crate::system::background::JoinOnDrop;

const INTERVAL: Duration = Duration::from_millis(20);

/// Each request has another source address, so that an answer shows which request it belongs to.
/// Two answers to one request are then certain, however late a busy machine delivers them. This is
/// the first address's last byte.
const FIRST_TAG: u8 = 200;
/// The number of source addresses. An answer that is later than 32 requests (0.64 s) would be
/// counted for a newer request.
const TAGS: u8 = 32;

/// A machine that didn't answer for this long, ten requests, no longer holds the VIP.
const SILENCE: Duration = Duration::from_millis(200);

/// The largest number of recorded spans and double answers.
const MOST_REMEMBERED: usize = 4096;
/// The largest number of different machines: more than a lab has.
const MOST_ANSWERERS: usize = 256;

/// A time span in which only one machine answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Span {
    /// The machine's name, or the MAC address of an unknown one.
    pub answerer: String,
    /// The first answer.
    pub first: Instant,
    /// The last answer.
    pub last: Instant,
    /// The number of answers.
    pub answers: u64,
}

/// Two or more machines that answered the same request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DoubleAnswer {
    /// When the second answer came.
    pub at: Instant,
    /// The machines in the order of their answers.
    pub answerers: Vec<String>,
}

/// A running ARP monitor, which stops when it is dropped.
#[derive(Debug)]
pub struct ArpMonitor {
    record: Arc<Mutex<Record>>,
    /// The thread stops when the sender is dropped.
    _running: (mpsc::Sender<()>, JoinOnDrop),
}

impl ArpMonitor {
    /// Starts the monitor on `machine`. `names` has the names of the machines by MAC address.
    pub(crate) fn start(
        machine: &Machine,
        vip: IpAddr,
        names: BTreeMap<Mac, String>,
    ) -> Result<Self, LabError> {
        let failed = LabError::system("start the arp_monitor");
        let socket = machine
            .namespace()
            .within(|| packet_socket(protocol(vip)))
            .map_err(failed)?;
        let record = Arc::new(Mutex::new(Record {
            names,
            ..Record::default()
        }));
        let (stop, stopped) = mpsc::channel();
        let mut monitor = Monitor {
            socket,
            vip,
            mac: machine.mac(),
            tag: 0,
        };
        let kept = Arc::clone(&record);
        let run = move || {
            let mut next = Instant::now();
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                next = monitor.send_or_receive(next, &kept);
            }
        };
        let thread = thread::Builder::new()
            .name("lab-arp_monitor".into())
            .spawn(run)
            .map_err(failed)?;
        Ok(Self {
            record,
            _running: (stop, JoinOnDrop(Some(thread))),
        })
    }

    /// The machine that answered last, if that was within the last 200 ms.
    pub fn holder(&self) -> Option<String> {
        let record = self.record();
        let span = record
            .spans
            .back()
            .filter(|span| span.last.elapsed() < SILENCE)?;
        Some(span.answerer.clone())
    }

    /// The machines that answered at `since` or later.
    pub fn answerers(&self, since: Instant) -> BTreeSet<String> {
        let record = self.record();
        record
            .spans
            .iter()
            .filter(|span| span.last >= since)
            .map(|span| span.answerer.clone())
            .collect()
    }

    /// The spans in the order of their time.
    pub fn spans(&self) -> Vec<Span> {
        self.record().spans.clone().into()
    }

    /// The number of requests that two or more machines answered. Should always be 0.
    pub fn double_answers(&self) -> u64 {
        self.record().double_answers
    }

    /// Checks that no two machines have answered the same request.
    pub(crate) fn check_double_answers(&self) -> Result<(), LabError> {
        let reason = "two machines answered the same ARP request for the VIP";
        match self.double_answers() {
            0 => Ok(()),
            count => Err(LabError::Other(format!("{count} times {reason}"))),
        }
    }

    /// The latest double answers.
    pub fn doubles(&self) -> Vec<DoubleAnswer> {
        self.record().doubles.clone().into()
    }

    /// The time of the last answer of `machine`.
    pub fn last_answer(&self, machine: &str) -> Option<Instant> {
        let record = self.record();
        record
            .spans
            .iter()
            .rev()
            .find(|span| span.answerer == machine)
            .map(|span| span.last)
    }

    /// The number of announcements of the VIP by `machine`.
    pub fn announcements(&self, machine: &str) -> u64 {
        self.record()
            .announcements
            .get(machine)
            .copied()
            .unwrap_or(0)
    }

    /// The number of requests.
    pub fn requests(&self) -> u64 {
        self.record().requests
    }

    /// Sends a false announcement of `address` from `machine`.
    pub(crate) fn claim(machine: &Machine, address: Ipv4Addr) -> Result<(), LabError> {
        let failed = |source| LabError::System {
            doing: format!("claim {address}"),
            source,
        };
        let mut socket = machine
            .namespace()
            .within(|| packet_socket(ARP))
            .map_err(failed)?;
        socket
            .write_all(&arp::request(machine.mac(), address, address))
            .map_err(failed)
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Default)]
struct Record {
    names: BTreeMap<Mac, String>,
    requests: u64,
    /// The machines that answered the latest request of each tag.
    answerers_by_tag: BTreeMap<u8, Vec<String>>,
    spans: VecDeque<Span>,
    double_answers: u64,
    doubles: VecDeque<DoubleAnswer>,
    announcements: BTreeMap<String, u64>,
}

impl Record {
    fn name(&self, mac: Mac) -> String {
        self.names
            .get(&mac)
            .cloned()
            .unwrap_or_else(|| chinthe_model::Mac(mac).to_string())
    }

    fn sent(&mut self, tag: u8) {
        self.requests += 1;
        self.answerers_by_tag.insert(tag, Vec::new());
    }

    fn received(&mut self, message: Message, now: Instant) {
        match message {
            Message::Announcement { by } => {
                let by = self.name(by);
                if self.announcements.len() < MOST_ANSWERERS || self.announcements.contains_key(&by)
                {
                    *self.announcements.entry(by).or_default() += 1;
                }
            }
            Message::Answer { by, tag } => self.answered(tag, self.name(by), now),
        }
    }

    fn answered(&mut self, tag: u8, answerer: String, now: Instant) {
        let Some(answerers) = self
            .answerers_by_tag
            .get_mut(&tag)
            .filter(|answerers| answerers.len() < MOST_ANSWERERS)
        else {
            return;
        };
        if !answerers.contains(&answerer) {
            answerers.push(answerer.clone());
            if answerers.len() > 1 {
                self.double_answers += u64::from(answerers.len() == 2);
                remember(
                    &mut self.doubles,
                    DoubleAnswer {
                        at: now,
                        answerers: answerers.clone(),
                    },
                );
            }
        }
        match self
            .spans
            .back_mut()
            .filter(|span| span.answerer == answerer)
        {
            Some(span) => {
                span.last = now;
                span.answers += 1;
            }
            None => remember(
                &mut self.spans,
                Span {
                    answerer,
                    first: now,
                    last: now,
                    answers: 1,
                },
            ),
        }
    }
}

fn remember<T>(events: &mut VecDeque<T>, event: T) {
    if events.len() == MOST_REMEMBERED {
        events.pop_front();
    }
    events.push_back(event);
}

/// The monitor's thread.
struct Monitor {
    socket: Socket,
    vip: IpAddr,
    mac: Mac,
    tag: u8,
}

impl Monitor {
    /// Sends the next request if it is due, else reads answers until then. Returns when the next
    /// request is due.
    fn send_or_receive(&mut self, next: Instant, record: &Mutex<Record>) -> Instant {
        let lock = || record.lock().unwrap_or_else(PoisonError::into_inner);
        let left = next.saturating_duration_since(Instant::now());
        if left.is_zero() {
            let tag = FIRST_TAG + self.tag;
            self.tag = (self.tag + 1) % TAGS;
            lock().sent(tag);
            // Fails if the monitor's own cable is unplugged; the next request follows soon.
            let _ = self.socket.write(&request(self.mac, tag, self.vip));
            return (next + INTERVAL).max(Instant::now());
        }
        let mut polled = [PollFd::from_borrowed_fd(self.socket.as_fd(), PollFlags::IN)];
        let timeout = Timespec::try_from(left).ok();
        if matches!(poll(&mut polled, timeout.as_ref()), Ok(1..)) {
            let mut bytes = [0; 128];
            while let Ok(length) = self.socket.read(&mut bytes) {
                if let Some(message) = Message::read(&bytes[..length], self.vip, self.mac) {
                    lock().received(message, Instant::now());
                }
            }
        }
        next
    }
}

/// A frame about the VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Message {
    Announcement {
        by: Mac,
    },
    /// An answer to the request with this tag.
    Answer {
        by: Mac,
        tag: u8,
    },
}

impl Message {
    /// Reads a frame. `None` if it isn't about `vip` or not addressed to `monitor`.
    fn read(bytes: &[u8], vip: IpAddr, monitor: Mac) -> Option<Self> {
        match vip {
            IpAddr::V4(vip) => {
                let frame = Frame::read(bytes).filter(|frame| frame.sender == vip)?;
                Self::of(&frame, monitor)
            }
            IpAddr::V6(vip) => {
                let advertisement = Advertisement::read(bytes)
                    .filter(|advertisement| advertisement.target == vip)?;
                let by = advertisement.mac;
                if advertisement.to == ALL_NODES {
                    return Some(Self::Announcement { by });
                }
                let tag = (FIRST_TAG..)
                    .take(TAGS.into())
                    .find(|tag| ipv6(address(*tag)) == advertisement.to)?;
                Some(Self::Answer { by, tag })
            }
        }
    }

    /// Interprets an ARP frame about the VIP.
    fn of(frame: &Frame, monitor: Mac) -> Option<Self> {
        let by = frame.sender_mac;
        if frame.target == frame.sender {
            Some(Self::Announcement { by })
        } else {
            let answers = frame.operation == REPLY && frame.target_mac == monitor;
            answers.then_some(Self::Answer {
                by,
                tag: frame.target.octets()[3],
            })
        }
    }
}

/// A request for `vip` from the source address with this tag.
fn request(mac: Mac, tag: u8, vip: IpAddr) -> Vec<u8> {
    match vip {
        IpAddr::V4(vip) => arp::request(mac, address(tag), vip),
        IpAddr::V6(vip) => discovery::request(mac, ipv6(address(tag)), vip),
    }
}

fn protocol(vip: IpAddr) -> u16 {
    if vip.is_ipv4() { ARP } else { IPV6 }
}

/// A packet socket for one protocol, in the calling thread's network namespace.
fn packet_socket(protocol: u16) -> io::Result<Socket> {
    let kind = Type::RAW.nonblocking().cloexec();
    let socket = Socket::new(
        Domain::PACKET,
        kind,
        Some(Protocol::from(i32::from(protocol.to_be()))),
    )?;
    let index = rustix::net::netdevice::name_to_index(&socket, INTERFACE)?;
    socket.bind(&link_address(index, protocol))?;
    Ok(socket)
}

#[allow(unsafe_code)]
fn link_address(index: u32, protocol: u16) -> SockAddr {
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: a sockaddr_ll is smaller than the storage and aligned no stricter; all its bytes may
    // be zero.
    let link = unsafe { storage.view_as::<libc::sockaddr_ll>() };
    link.sll_family = libc::AF_PACKET as libc::sa_family_t;
    link.sll_protocol = protocol.to_be();
    link.sll_ifindex = index as i32;
    // SAFETY: the storage holds a whole sockaddr_ll, and that is the length given.
    unsafe {
        SockAddr::new(
            storage,
            mem::size_of::<libc::sockaddr_ll>() as libc::socklen_t,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::arp::REQUEST;

    const VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 69);
    const MONITOR: Mac = [2, 0, 0, 0, 0, 1];
    const ONE: Mac = [2, 0, 0, 0, 0, 21];
    const OTHER: Mac = [2, 0, 0, 0, 0, 22];

    fn answer(record: &mut Record, tag: u8, mac: Mac) {
        let frame = Frame {
            operation: REPLY,
            sender_mac: mac,
            sender: VIP,
            target_mac: MONITOR,
            target: Ipv4Addr::new(192, 168, 56, tag),
        };
        record.received(Message::of(&frame, MONITOR).unwrap(), Instant::now());
    }

    #[test]
    fn two_answers_to_one_request_are_a_double_answer() {
        let mut record = Record::default();
        record.sent(200);
        answer(&mut record, 200, ONE);
        answer(&mut record, 200, ONE);
        assert_eq!(record.double_answers, 0);
        answer(&mut record, 200, OTHER);
        assert_eq!(record.double_answers, 1);
    }

    #[test]
    fn a_late_answer_to_an_earlier_request_is_not_a_double_answer() {
        let mut record = Record::default();
        record.sent(200);
        record.sent(201);
        answer(&mut record, 201, OTHER);
        answer(&mut record, 200, ONE);
        assert_eq!(record.double_answers, 0);
        assert_eq!(record.spans.len(), 2);
    }

    #[test]
    fn an_announcement_is_not_an_answer() {
        let mut record = Record::default();
        record.sent(200);
        let frame = Frame {
            operation: REQUEST,
            sender_mac: ONE,
            sender: VIP,
            target_mac: [0; 6],
            target: VIP,
        };
        record.received(Message::of(&frame, MONITOR).unwrap(), Instant::now());
        assert!(record.spans.is_empty());
        assert_eq!(record.announcements[&record.name(ONE)], 1);
    }
}
