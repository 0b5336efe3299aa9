//! The oracle for a key that has one writer at a time.

/// What a key may have; `None` is no value.
#[derive(Debug, Clone, Default)]
pub(crate) struct Register {
    acknowledged: Option<String>,
    /// Writes without a result, which may take effect at any later time.
    failed: Vec<Option<String>>,
}

impl Register {
    pub(crate) fn write(&mut self, value: Option<String>, is_acknowledged: bool) {
        if is_acknowledged {
            self.acknowledged = value;
        } else {
            self.failed.push(value);
        }
    }

    /// Panics unless a confirmed read may return this value.
    #[track_caller]
    pub(crate) fn check(&self, key: usize, value: Option<String>) {
        let is_allowed = value == self.acknowledged || self.failed.contains(&value);
        assert!(is_allowed, "key {key} is {value:?}, not {self:?}");
    }
}
