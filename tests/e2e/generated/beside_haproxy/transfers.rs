//! Streams that are half-closed or aborted while their receiver may be behind with reading.

use std::io;
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep_until, timeout};

use super::backends::HAND_OVER;
use super::clients::{self, TIMEOUT};
use super::ledger::Ledger;
use super::plan::Transfer;
use super::record::{Client, Delivery};

/// The times from the beginning of a transfer until its abort, and until a slow receiver reads.
const ABORT: Duration = Duration::from_millis(40);
const LATE_READ: Duration = Duration::from_millis(80);

/// Runs one transfer after the other. The servers pass their ends of the connections to `handed_over`.
pub(super) async fn perform(
    transfers: Vec<(Client, Transfer)>,
    mut handed_over: UnboundedReceiver<TcpStream>,
    ledger: Ledger,
) -> io::Result<Vec<Option<Delivery>>> {
    let mut deliveries = Vec::new();
    for (client, transfer) in transfers {
        let (_, Some(mut client)) = clients::open(client, &ledger).await? else {
            deliveries.push(None);
            continue;
        };
        let delivery = timeout(TIMEOUT, async {
            ledger.totals().upload.sent += 1;
            client.write_u8(HAND_OVER).await.ok()?;
            let server = handed_over.recv().await?;
            Some(deliver(transfer, client, server, &ledger).await)
        });
        deliveries.push(delivery.await.unwrap_or(Some(Delivery::Hangs)));
    }
    Ok(deliveries)
}

async fn deliver(
    transfer: Transfer,
    client: TcpStream,
    server: TcpStream,
    ledger: &Ledger,
) -> Delivery {
    let (mut sender, mut receiver) = if transfer.is_upload {
        (client, server)
    } else {
        (server, client)
    };
    let data = b"0123456789".repeat(transfer.bytes / 10);
    let mut arrived = Vec::new();
    let began = Instant::now();
    let send = async {
        sender.write_all(&data).await?;
        if transfer.is_aborted {
            sleep_until(began + ABORT).await;
            SockRef::from(&sender).set_linger(Some(Duration::ZERO))?;
            drop(sender);
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        sender.shutdown().await?;
        sender.read_u8().await
    };
    let read = async {
        if transfer.is_read_slowly {
            sleep_until(began + LATE_READ).await;
        }
        let is_orderly = receiver.read_to_end(&mut arrived).await.is_ok();
        // If this fails, the sender gets no receipt.
        let _ = receiver.write_u8(b'!').await;
        is_orderly
    };
    let (receipt, is_orderly) = tokio::join!(send, read);
    let totals = &mut *ledger.totals();
    let (forth, back) = if transfer.is_upload {
        (&mut totals.upload, &mut totals.download)
    } else {
        (&mut totals.download, &mut totals.upload)
    };
    forth.sent += data.len();
    forth.received += arrived.len();
    back.sent += 1;
    back.received += usize::from(receipt.is_ok());
    match (is_orderly, arrived == data && receipt.is_ok()) {
        (true, true) => Delivery::Complete,
        (true, false) => Delivery::LooksComplete,
        (false, _) => Delivery::Reset,
    }
}
