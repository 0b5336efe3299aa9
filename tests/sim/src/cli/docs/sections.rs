//! The experiments and metrics that `docs/reference/performance.md` shows.

/// One experiment on the page.
pub(super) struct Section {
    pub(super) title: &'static str,
    pub(super) experiment: &'static str,
    pub(super) nodes: usize,
    /// The paragraph that explains the setup and the references.
    pub(super) text: &'static str,
    /// The heading of the column of references, if the table has that column.
    pub(super) reference_heading: Option<&'static str>,
    pub(super) rows: &'static [Row],
}

/// One row of a section's table.
pub(super) struct Row {
    pub(super) label: &'static str,
    /// The metric that supplies the result.
    pub(super) metric: &'static str,
    /// The metric that supplies the reference.
    pub(super) reference: Option<&'static str>,
}

impl Row {
    const fn new(label: &'static str, metric: &'static str) -> Self {
        Self {
            label,
            metric,
            reference: None,
        }
    }

    const fn with_reference(self) -> Self {
        let metric = self.metric;
        self.with_reference_of(metric)
    }

    const fn with_reference_of(self, metric: &'static str) -> Self {
        Self {
            reference: Some(metric),
            ..self
        }
    }
}

pub(super) const SECTIONS: [Section; 4] = [HOPS, CHURN, ATTACKERS, REPAIR];

const HOPS: Section = Section {
    title: "Hops of a lookup, from 1,000 to 100,000 nodes",
    experiment: "hop-law",
    nodes: 100_000,
    text: "\
A lookup takes O(log n) hops to reach the node closest to a random key: each tenfold growth of the network adds less than
one hop. The reference is greedy routing over perfect routing tables with the same k = 20, computed for the model of Cai
and Devroye (2013).",
    reference_heading: Some("perfect tables"),
    rows: &[
        Row::new("1,000 nodes, mean", "k = 20, 1000 nodes: mean hops of lookups")
            .with_reference_of("k = 20, 1000 nodes: mean hops"),
        Row::new("10,000 nodes, mean", "k = 20, 10000 nodes: mean hops of lookups")
            .with_reference_of("k = 20, 10000 nodes: mean hops"),
        Row::new("100,000 nodes, mean", "k = 20, 100000 nodes: mean hops of lookups")
            .with_reference_of("k = 20, 100000 nodes: mean hops"),
        Row::new("1,000 nodes, p99", "k = 20, 1000 nodes: p99 of hops of lookups")
            .with_reference_of("k = 20, 1000 nodes: p99 of hops"),
        Row::new("10,000 nodes, p99", "k = 20, 10000 nodes: p99 of hops of lookups")
            .with_reference_of("k = 20, 10000 nodes: p99 of hops"),
        Row::new("100,000 nodes, p99", "k = 20, 100000 nodes: p99 of hops of lookups")
            .with_reference_of("k = 20, 100000 nodes: p99 of hops"),
    ],
};

const CHURN: Section = Section {
    title: "Lookups under churn",
    experiment: "exactness",
    nodes: 5_000,
    text: "\
Nodes leave without notice, with the session lengths of IPFS: half of the sessions end within 2 hours. A node returns after
an hour on average. An exact lookup returns the 20 closest running nodes. The reference was measured in the real IPFS network
(Trautwein et al. 2022), which also has faults that the simulator does not model.",
    reference_heading: Some("IPFS"),
    rows: &[
        Row::new("exact lookups before the churn, %", "static: exact answers"),
        Row::new("exact lookups, %", "churn: exact answers"),
        Row::new("requests per lookup", "churn: requests of a lookup"),
        Row::new("nodes that know all of their 20 closest peers, %", "churn: nodes that know all 20")
            .with_reference(),
        Row::new("nodes that know at least 18 of them, %", "churn: nodes that know 18 of 20")
            .with_reference(),
        Row::new("dead contacts in routing tables, %", "churn: dead contacts"),
        Row::new("bytes that an idle node sends per second, with QUIC", "churn: QUIC bytes of a node"),
    ],
};

const ATTACKERS: Section = Section {
    title: "Lookups among attackers",
    experiment: "adversaries",
    nodes: 10_000,
    text: "\
The attackers join as honest nodes, and then collude. Lying attackers return only other attackers, and silent attackers never
respond. A lookup succeeds if it finds a given honest node. The reference is computed for S/Kademlia with 8 disjoint paths and
perfect routing tables (Baumgart and Mies 2007). As in that paper, k is 16.",
    reference_heading: Some("S/Kademlia"),
    rows: &[
        Row::new("successful lookups if 20 % of the nodes lie, %", "lying 20 %, default: targets found")
            .with_reference_of("8 walkers, 20 %: targets reached"),
        Row::new("successful lookups if 30 % lie, %", "lying 30 %, default: targets found")
            .with_reference_of("8 walkers, 30 %: targets reached"),
        Row::new("successful lookups if 50 % lie, %", "lying 50 %, default: targets found")
            .with_reference_of("8 walkers, 50 %: targets reached"),
        Row::new("successful lookups if 50 % are silent, %", "silent 50 %, default: targets found"),
        Row::new("requests per lookup without attackers", "all honest, default: requests"),
        Row::new("requests per lookup if 30 % lie", "lying 30 %, default: requests"),
        Row::new("requests per lookup if 50 % are silent", "silent 50 %, default: requests"),
    ],
};

const REPAIR: Section = Section {
    title: "Survival of records",
    experiment: "durability",
    nodes: 500,
    text: "\
The network stores 12,500 records with 5 replicas each, and the writer never stores them again. Nodes then leave for 12 hours,
with the session lengths of IPFS. Of the nodes that leave, 80 % are replaced by new, empty nodes. A second run without repair
shows what repair prevents. A record ends with more than 5 replicas, because a node keeps its replica when a closer node joins or
returns.",
    reference_heading: None,
    rows: &[
        Row::new("original nodes that were replaced, %", "with repair: first nodes that are gone"),
        Row::new("lost records", "with repair: chunks lost"),
        Row::new("unreadable records in the worst hourly sample", "with repair: chunks unreadable at the worst hour"),
        Row::new("replicas of a record on running nodes at the end, mean", "with repair: holders up at the end"),
        Row::new("lost records without repair", "without repair: chunks lost"),
    ],
};
