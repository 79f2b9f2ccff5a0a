//! The URLs at which a member is dialed.
//!
//! The URLs come from the newest membership, and each failed dial moves on to the next URL. A member may have moved while there was no
//! leader to record its new URL. So the caller may add a *hint*: a URL that the caller has learnt in another way. The hint is tried along
//! with the other URLs. A wrong hint only wastes an occasional connection, because the handshake checks the member's id.

#[derive(Default)]
pub(super) struct Addresses {
    urls: Vec<String>,
    /// Whether the URLs come from the newest membership.
    is_listed: bool,
    hint: Option<String>,
    /// The index of the next URL to try. The hint, if any, has index 0.
    turn: usize,
}

impl Addresses {
    pub fn is_listed(&self) -> bool {
        self.is_listed
    }

    /// Sets the URLs from the membership; `urls` is `None` if the membership does not list the member. A change of the listed URLs clears
    /// the hint.
    pub fn set_listed(&mut self, urls: Option<&Vec<String>>) {
        self.is_listed = urls.is_some();
        if urls != Some(&self.urls) {
            self.hint = None;
        }
        if let Some(urls) = urls {
            self.urls.clone_from(urls);
        }
    }

    /// Sets the URLs of a member that the membership does not list.
    pub fn suggest(&mut self, urls: &[String]) {
        if !self.is_listed && !urls.is_empty() {
            self.urls = urls.to_vec();
        }
    }

    /// Sets the hinted URL. Returns whether the hint is new, in which case it is tried next. If the member is not listed, or the URL is
    /// already one of its own, the hint is cleared instead.
    pub fn hint(&mut self, url: &str) -> bool {
        let hint = (self.is_listed && !self.urls.iter().any(|known| known == url)).then(|| url.to_owned());
        let is_new = hint.is_some() && hint != self.hint;
        self.hint = hint;
        if is_new {
            self.turn = 0;
        }
        is_new
    }

    pub fn all(&self) -> impl Iterator<Item = &String> {
        self.hint.iter().chain(&self.urls)
    }

    pub fn current(&self) -> Option<&String> {
        self.all().nth(self.turn.checked_rem(self.all().count())?)
    }

    pub fn advance(&mut self) {
        self.turn = self.turn.wrapping_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next_three(addresses: &mut Addresses) -> [String; 3] {
        [(); 3].map(|()| {
            let url = addresses.current().unwrap().clone();
            addresses.advance();
            url
        })
    }

    #[test]
    fn hint_is_used_until_the_membership_changes() {
        let mut addresses = Addresses::default();
        assert!(addresses.current().is_none() && !addresses.hint("x"), "only members have hints");
        addresses.set_listed(Some(&vec!["b".into()]));
        assert_eq!([addresses.hint("x"), addresses.hint("x")], [true, false]);
        assert_eq!(next_three(&mut addresses), ["x", "b", "x"]);
        addresses.set_listed(Some(&vec!["b".into()]));
        assert_eq!(next_three(&mut addresses), ["b", "x", "b"]);
        addresses.set_listed(Some(&vec!["y".into()]));
        assert_eq!(next_three(&mut addresses), ["y"; 3]);
        // The hint is cleared when the member is back at its listed URL.
        assert_eq!([addresses.hint("x"), addresses.hint("y")], [true, false]);
        assert_eq!(next_three(&mut addresses), ["y"; 3]);
    }

    #[test]
    fn membership_overrides_suggested_urls() {
        let mut addresses = Addresses::default();
        addresses.suggest(&["old".into()]);
        assert_eq!(addresses.current().unwrap(), "old");
        addresses.set_listed(Some(&vec!["new".into()]));
        addresses.suggest(&["old".into()]);
        assert_eq!(addresses.current().unwrap(), "new");
    }
}
