//! Compatibility with released versions: the data of each release opens, and the last release keeps its interface and can be upgraded one
//! member at a time. See `README.md`.

mod auth;
mod member;
mod refusal;
mod samples;
mod surface;
mod upgrade;
