//! The names that 0.1.0 to 0.1.2 gave to methods of the client. They are deprecated since 0.1.3.

use super::{Leadership, Lock, Tenure};
use crate::proto::etcdserverpb::Compare;

impl Lock {
    /// The former name of [`held_condition`](Self::held_condition).
    #[deprecated(note = "use held_condition")]
    #[doc(hidden)]
    pub fn is_held(&self) -> Compare {
        self.held_condition()
    }
}

impl Leadership {
    /// The former name of [`held_condition`](Self::held_condition).
    #[deprecated(note = "use held_condition")]
    #[doc(hidden)]
    pub fn is_held(&self) -> Compare {
        self.held_condition()
    }
}

impl Tenure {
    /// The former name of [`held_condition`](Self::held_condition).
    #[deprecated(note = "use held_condition")]
    #[doc(hidden)]
    pub fn is_held(&self) -> Compare {
        self.held_condition()
    }
}
