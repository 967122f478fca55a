//! Tests of the whole binary, from outside: processes, files and raw sockets.
//!
//! These tests belong to the binary's package, because only then does cargo build the binary before
//! it runs them.

mod configuration;
mod damaged_log;
mod file_limits;
mod hostile_kafka;
mod hostile_mqtt;
mod hostile_websocket;
mod needs_tools;
mod removed_files;
mod schedulers;
mod start_and_stop;
