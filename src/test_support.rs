//! Entry points for this project's own tests, which are separate crates. None of them is part of the API, or of an ordinary build.
//!
//! | module | for | built with |
//! |---|---|---|
//! | `sim` | simulated clusters of members or of nodes | the feature `simulation` |
//! | `fuzz` | the fuzz targets | `--cfg fuzzing` |

#[cfg(fuzzing)]
pub mod fuzz;
#[cfg(feature = "simulation")]
pub mod sim;
