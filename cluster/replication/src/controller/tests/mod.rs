//! The controller: what a term decides, and the shell around it.

mod moves;
mod shell;
mod term;
mod world;
