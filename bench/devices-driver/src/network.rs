//! A network whose MQTT listener accepts the connections of the [`Fleet`]. All else is real TCP.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use mainstem_env::{BoxFuture, Listener, Net, RealNet, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::{fleet::Fleet, packets};

/// The address of the MQTT listener. No socket is bound to it.
pub(crate) const MQTT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1883);

pub(crate) struct FleetNet(pub(crate) Arc<Fleet>);

struct FleetListener(Arc<Fleet>);

/// The node's end of one client's connection.
struct DeviceStream {
    fleet: Arc<Fleet>,
    client: u32,
    /// The beginning of a packet that the node has not finished writing.
    incomplete: Vec<u8>,
}

impl Net for FleetNet {
    fn listen(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        if address != MQTT_ADDRESS {
            return RealNet.listen(address);
        }

        let listener: Box<dyn Listener> = Box::new(FleetListener(self.0.clone()));
        Box::pin(async { Ok(listener) })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        RealNet.connect(address)
    }
}

impl Listener for FleetListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>> {
        Box::pin(async {
            let client = self.0.next_connection().await;
            let stream: Box<dyn Stream> = Box::new(DeviceStream {
                fleet: self.0.clone(),
                client,
                incomplete: Vec::new(),
            });

            // Each client has an address of its own, because the node keeps a count for each.
            let address = Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + client);
            Ok((stream, SocketAddr::from((address, 50_000))))
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(MQTT_ADDRESS)
    }
}

// === impl DeviceStream ===

impl Stream for DeviceStream {
    fn has_unread(&self) -> bool {
        self.fleet.has_unread(self.client)
    }
}

impl AsyncRead for DeviceStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.fleet.poll_read(self.client, context, buffer).map(Ok)
    }
}

impl AsyncWrite for DeviceStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let received = [self.incomplete.as_slice(), bytes].concat();
        let mut unparsed = received.as_slice();
        while let Some((packet, rest)) = packets::split(unparsed) {
            self.fleet.receive(self.client, &packet);
            unparsed = rest;
        }

        self.incomplete = unparsed.to_vec();
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.fleet.close(self.client);
        Poll::Ready(Ok(()))
    }
}

impl Drop for DeviceStream {
    fn drop(&mut self) {
        self.fleet.close(self.client);
    }
}
