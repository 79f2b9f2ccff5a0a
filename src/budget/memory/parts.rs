//! The uses of the clients' memory pool, called *parts*. Parts that handle a shortage in the same way share a type: work can wait only for
//! a [`Queued`] part, and only a [`Standing`] part can refuse work.

/// A read above this size is *huge*. No single value or ordinary page of a list is that large.
pub(super) const HUGE_BYTES: usize = 4 << 20;

/// Any use of memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// The index of keys, and the leases.
    State,
    /// The flow-control windows that connections have granted to fast uploads. They leave less memory for the buffers, but cause no
    /// refusal.
    Windows,
    /// The worst-case decoded size of large headers. Real headers are smaller, so this estimate is limited separately.
    Headers,
    Standing(Standing),
    Buffer(Buffer),
}

/// Memory that is held for as long as the client likes. When it runs short, new work is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// Watches, and *idle* calls: those that may wait for days, such as Lock.
    Idle,
    /// The keys of watches, and the requests of idle calls. Also the data of a client that keeps sending without reading its responses.
    Keys,
    /// Calls that wait for a [`Queued`] part, with the data that they have sent.
    Waiters,
    Connections,
    /// Small requests until they are answered.
    Requests,
    /// A fixed amount for each open HTTP/2 stream.
    Streams,
}

/// Memory that is freed as work completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Buffer {
    Queued(Queued),
    /// Results that are not encoded yet, because their connection cannot take more responses.
    Unencoded,
    /// Encoded responses that clients have not read. Beyond this buffer's limit, each connection gets its responses one at a time.
    Responses,
    /// Watch events: those that this member publishes, each counted once for all its watches, and those that a proxy forwards. Beyond this
    /// buffer's limit, watches read from the history instead.
    Events,
}

/// A buffer with a queue, in which work waits until the buffer has room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Queued {
    /// Large requests until they are answered.
    Uploads,
    /// Large reads until they are sent. This includes the steps in which a lagging watch reads the history.
    Reads,
    /// The large results of writes, until they are encoded.
    Results,
    /// Reads beyond [`HUGE_BYTES`].
    HugeReads,
    /// Large results that are converted to JSON as a whole, for a stream or a WebSocket, until they are sent.
    Conversions,
}

impl Standing {
    pub(super) const ALL: [Standing; 6] =
        [Standing::Idle, Standing::Keys, Standing::Waiters, Standing::Connections, Standing::Requests, Standing::Streams];
}

impl Queued {
    pub(super) const ALL: [Queued; 5] = [Queued::Uploads, Queued::Reads, Queued::Results, Queued::HugeReads, Queued::Conversions];

    /// The part for a read of this size.
    pub fn of_read(bytes: usize) -> Queued {
        if bytes > HUGE_BYTES { Queued::HugeReads } else { Queued::Reads }
    }
}

impl Buffer {
    pub(super) const UNQUEUED: [Buffer; 3] = [Buffer::Unencoded, Buffer::Responses, Buffer::Events];

    /// The buffers that share this buffer's limit, including this buffer itself. Reads and results turn into responses, so unencoded and
    /// unread responses hold back further reads and results. The reverse does not hold: `Responses` uses its list only to get the same
    /// limit as `Reads`, and `is_full` compares just its own bytes with that limit.
    pub(super) fn kind(&self) -> &[Buffer] {
        match self {
            Buffer::Queued(Queued::Results) => &[Buffer::Queued(Queued::Results), Buffer::Unencoded, Buffer::Responses],
            Buffer::Queued(Queued::Reads) | Buffer::Responses => &[Buffer::Queued(Queued::Reads), Buffer::Unencoded, Buffer::Responses],
            Buffer::Queued(Queued::HugeReads) => &[Buffer::Queued(Queued::HugeReads), Buffer::Unencoded, Buffer::Responses],
            Buffer::Queued(Queued::Uploads | Queued::Conversions) | Buffer::Unencoded | Buffer::Events => std::slice::from_ref(self),
        }
    }
}

impl Part {
    const FIRST_STANDING: usize = 6;
    const FIRST_QUEUED: usize = Part::FIRST_STANDING + Standing::ALL.len();
    pub(super) const COUNT: usize = Part::FIRST_QUEUED + Queued::ALL.len();

    /// The position of the part's counter.
    pub(super) fn index(self) -> usize {
        match self {
            Part::State => 0,
            Part::Windows => 1,
            Part::Headers => 2,
            Part::Buffer(Buffer::Unencoded) => 3,
            Part::Buffer(Buffer::Responses) => 4,
            Part::Buffer(Buffer::Events) => 5,
            Part::Standing(standing) => Part::FIRST_STANDING + standing as usize,
            Part::Buffer(Buffer::Queued(queued)) => Part::FIRST_QUEUED + queued as usize,
        }
    }
}

impl From<Standing> for Part {
    fn from(standing: Standing) -> Part {
        Part::Standing(standing)
    }
}

impl From<Buffer> for Part {
    fn from(buffer: Buffer) -> Part {
        Part::Buffer(buffer)
    }
}

impl From<Queued> for Part {
    fn from(queued: Queued) -> Part {
        Part::Buffer(queued.into())
    }
}

impl From<Queued> for Buffer {
    fn from(queued: Queued) -> Buffer {
        Buffer::Queued(queued)
    }
}
