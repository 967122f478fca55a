//! Peers over the loopback network, and over one of memory in virtual time.

mod calls;
mod common;
mod frames;
mod greeting;
mod impostor;
mod linger;
mod places;
mod raw;
mod stored;
mod streams;
mod thin;
mod tls;
mod wire;
