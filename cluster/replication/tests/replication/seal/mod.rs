//! The seal protocol under test: fault cases as scripts, and random walks that find them by
//! themselves.

#[cfg(debug_assertions)]
mod cases;
#[cfg(debug_assertions)]
mod search;
#[cfg(debug_assertions)]
mod switched;
mod walk;
mod walks;
mod world;
