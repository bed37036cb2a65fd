use super::*;
use crate::serf::Tags;
use crate::tags::{AgentTags, ServerTags};

const OWN_ID: &str = "00000000-0000-0000-0000-0000000000aa";
const OTHER_ID: &str = "00000000-0000-0000-0000-0000000000bb";

/// A test member with the tags that admission looks at.
#[derive(Clone)]
struct TestMember {
    name: String,
    address: SocketAddr,
    tags: Tags,
    state: SwimState,
}

impl TestMember {
    fn new(name: &str, tags: &[(&str, &str)]) -> Self {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        Self {
            name: name.to_owned(),
            address: ([10, 0, 0, 9], 8301).into(),
            tags: tags.iter().map(owned).collect(),
            state: SwimState::Alive,
        }
    }

    fn with_tag(mut self, name: &str, value: &str) -> Self {
        self.tags.insert(name.to_owned(), value.to_owned());
        self
    }

    fn with_state(mut self, state: SwimState) -> Self {
        self.state = state;
        self
    }

    fn with_ip(mut self, ip: [u8; 4]) -> Self {
        self.address = (ip, 8301).into();
        self
    }

    fn candidate(&self) -> Candidate<'_> {
        Candidate { name: &self.name, address: self.address, tags: &self.tags, state: self.state }
    }
}

fn consul_server(name: &str) -> TestMember {
    let tags = [
        ("role", "consul"),
        ("dc", "dc1"),
        ("segment", ""),
        ("port", "8300"),
        ("vsn", "2"),
        ("build", "1.8.7:"),
    ];
    TestMember::new(name, &tags)
}

fn consul_client(name: &str) -> TestMember {
    let tags = [("role", "node"), ("dc", "dc1"), ("segment", ""), ("build", "1.8.7:")];
    TestMember::new(name, &tags)
}

fn herald_server(name: &str) -> TestMember {
    consul_server(name).with_tag("build", "1.8.7:herald").with_tag("impl", "herald/0.1.0")
}

fn plain_serf_agent(name: &str) -> TestMember {
    TestMember::new(name, &[])
}

/// Returns the LAN admission rules of the server `n1` at 10.0.0.1.
fn server_rules() -> LanAdmission {
    let server = ServerTags {
        port: 8300,
        wan_join_port: None,
        bootstrap: false,
        expect: 3,
        tls: false,
        max_command_kind: 2,
    };
    lan_rules(Some(server))
}

/// Returns the LAN admission rules of the client agent `n1` at 10.0.0.1.
fn client_rules() -> LanAdmission {
    lan_rules(None)
}

fn lan_rules(server: Option<ServerTags>) -> LanAdmission {
    let own = AgentTags {
        node: "n1".parse().unwrap(),
        id: OWN_ID.parse().unwrap(),
        datacenter: "dc1".parse().unwrap(),
        version: "0.1.0".into(),
        consul_version: herald_types::CONSUL_VERSION,
        server,
    };
    LanAdmission::new(&own, [10, 0, 0, 1].into())
}

/// Returns the WAN admission rules of a server in `dc1`.
fn wan_rules() -> WanAdmission {
    WanAdmission::new("dc1".parse().unwrap())
}

/// Runs all three admission checks on a single member and asserts that they agree.
fn admit(rules: &impl Admission, member: &TestMember) -> Result<(), AdmissionError> {
    let candidate = member.candidate();
    let result = rules.check_node(&candidate);
    assert_eq!(rules.check_merge(std::slice::from_ref(&candidate)), result);
    assert_eq!(rules.check_join(std::slice::from_ref(&candidate)), result);
    result
}

/// Runs the merge check and the join check on a list of members and asserts that they agree.
fn merge(rules: &LanAdmission, all: &[TestMember]) -> Result<(), AdmissionError> {
    let candidates: Vec<_> = all.iter().map(TestMember::candidate).collect();
    let merged = rules.check_merge(&candidates);
    assert_eq!(rules.check_join(&candidates), merged);
    merged
}

#[test]
fn admits_agents_of_this_datacenter_and_plain_serf_agents() {
    for rules in [server_rules(), client_rules()] {
        for member in [
            consul_client("c1"),
            herald_server("h1"),
            plain_serf_agent("p1"),
            TestMember::new("w1", &[("role", "web"), ("dc", "elsewhere")]),
        ] {
            assert_eq!(admit(&rules, &member), Ok(()), "{}", member.name);
        }
    }
}

#[test]
fn rejects_other_datacenter_or_segment() {
    for (member, expected) in [
        (consul_client("c1").with_tag("dc", "dc2"), "Member 'c1' part of wrong datacenter 'dc2'"),
        (herald_server("h1").with_tag("dc", "dc2"), "Member 'h1' part of wrong datacenter 'dc2'"),
        (TestMember::new("c2", &[("role", "node")]), "Member 'c2' part of wrong datacenter ''"),
        (
            consul_client("c3").with_tag("segment", "alpha"),
            "Member 'c3' part of wrong segment 'alpha' (expected '')",
        ),
        (
            plain_serf_agent("p1").with_tag("segment", "alpha"),
            "Member 'p1' part of wrong segment 'alpha' (expected '')",
        ),
    ] {
        for rules in [server_rules(), client_rules()] {
            assert_eq!(admit(&rules, &member).unwrap_err().to_string(), expected);
        }
    }
}

#[test]
fn one_bad_member_rejects_the_whole_merge() {
    let all = [consul_client("c1"), consul_client("c2").with_tag("dc", "dc2")];
    let expected = "Member 'c2' part of wrong datacenter 'dc2'";
    assert_eq!(merge(&client_rules(), &all).unwrap_err().to_string(), expected);
}

#[test]
fn rejects_member_with_this_agents_id() {
    let member = consul_client("c1").with_tag("id", OWN_ID);
    let expected = format!("Member 'c1' has conflicting node ID '{OWN_ID}' with this agent's ID");
    assert_eq!(admit(&client_rules(), &member).unwrap_err().to_string(), expected);

    let uppercase = OWN_ID.to_uppercase();
    assert!(admit(&client_rules(), &consul_client("c1").with_tag("id", &uppercase)).is_err());

    // A member with this agent's ID is no conflict if it is dead or has left: it is this agent
    // under a former name.
    for state in [SwimState::Dead, SwimState::Left] {
        assert_eq!(admit(&client_rules(), &member.clone().with_state(state)), Ok(()));
    }
}

#[test]
fn rejects_duplicate_ids_unless_a_member_is_dead_left_or_predates_0_8_5() {
    let first = consul_client("c1").with_tag("id", OTHER_ID);
    let second = consul_client("c2").with_tag("id", OTHER_ID);
    let conflict = format!("Member 'c2' has conflicting node ID '{OTHER_ID}' with member 'c1'");
    let merged = |first: TestMember, second: TestMember| merge(&client_rules(), &[first, second]);

    assert_eq!(merged(first.clone(), second.clone()).unwrap_err().to_string(), conflict);
    for state in [SwimState::Dead, SwimState::Left] {
        assert_eq!(merged(first.clone(), second.clone().with_state(state)), Ok(()));
        assert_eq!(merged(first.clone().with_state(state), second.clone()), Ok(()));
    }
    let suspect = second.clone().with_state(SwimState::Suspect);
    assert_eq!(merged(first.clone(), suspect).unwrap_err().to_string(), conflict);

    // IDs are unique only since Consul 0.8.5. An older or unknown build does not claim its ID.
    assert_eq!(merged(first.clone().with_tag("build", "0.8.4"), second.clone()), Ok(()));
    assert_eq!(merged(first.clone().with_tag("build", "?"), second.clone()), Ok(()));
    let oldest_checked = first.clone().with_tag("build", "0.8.5");
    assert_eq!(merged(oldest_checked, second.clone()).unwrap_err().to_string(), conflict);

    // Members without an ID do not conflict.
    assert_eq!(merged(first.with_tag("id", ""), second.with_tag("id", "")), Ok(()));
}

#[test]
fn server_rejects_live_consul_servers() {
    let expected = "Member 's1' is not a herald server (build '1.8.7:'), \
        so it cannot share a gossip pool with herald servers";
    for state in [SwimState::Alive, SwimState::Suspect] {
        let member = consul_server("s1").with_state(state);
        assert_eq!(admit(&server_rules(), &member).unwrap_err().to_string(), expected);
        let all = [consul_client("c1"), herald_server("h1"), member];
        assert_eq!(merge(&server_rules(), &all).unwrap_err().to_string(), expected);
    }

    // Even with incomplete tags, a leader would treat this member as a server.
    let incomplete = TestMember::new("s2", &[("role", "consul"), ("dc", "dc1")]);
    assert!(admit(&server_rules(), &incomplete).is_err());
    let third_party = consul_server("s3").with_tag("impl", "somebody/1");
    assert!(admit(&server_rules(), &third_party).is_err());
}

#[test]
fn server_accepts_member_list_with_stopped_consul_servers() {
    let survivors = [
        consul_client("c1"),
        consul_client("c2"),
        consul_server("s1").with_state(SwimState::Dead),
        consul_server("s2").with_state(SwimState::Left),
        consul_server("s3").with_state(SwimState::Dead).with_ip([10, 0, 0, 3]),
        herald_server("h2"),
    ];
    assert_eq!(merge(&server_rules(), &survivors), Ok(()));
    for member in &survivors {
        assert_eq!(admit(&server_rules(), member), Ok(()), "{}", member.name);
    }
}

#[test]
fn herald_server_replaces_consul_server_with_same_name_and_address() {
    // The predecessor has the name, ID and address of the local agent, so it is admitted in any
    // state and with any tags.
    let predecessor = consul_server("n1").with_tag("id", OWN_ID).with_ip([10, 0, 0, 1]);
    for state in [SwimState::Alive, SwimState::Suspect, SwimState::Dead, SwimState::Left] {
        let predecessor = predecessor.clone().with_state(state);
        assert_eq!(admit(&server_rules(), &predecessor), Ok(()));
        let moved = predecessor.clone().with_tag("dc", "dc2");
        assert_eq!(admit(&server_rules(), &moved), Ok(()));
    }

    // A live member with the same name at another address is a different node, so it is rejected as
    // a Consul server.
    assert!(admit(&server_rules(), &predecessor.with_ip([10, 0, 0, 2])).is_err());
}

#[test]
fn client_joins_herald_or_consul_servers() {
    let all = [consul_server("s1"), consul_server("s2"), consul_client("c1")];
    assert_eq!(merge(&client_rules(), &all), Ok(()));
    let all = [herald_server("h1"), consul_client("c1")];
    assert_eq!(merge(&client_rules(), &all), Ok(()));
}

#[test]
fn wan_pool_admits_only_servers() {
    for member in [consul_server("s1.dc1"), herald_server("h1.dc2").with_tag("dc", "dc2")] {
        assert_eq!(admit(&wan_rules(), &member), Ok(()));
    }
    for member in
        [consul_client("c1"), plain_serf_agent("c1"), consul_server("c1").with_tag("port", "x")]
    {
        let expected = "Member 'c1' is not a server";
        assert_eq!(admit(&wan_rules(), &member).unwrap_err().to_string(), expected);
        assert_eq!(admit(&wan_rules(), &member.with_state(SwimState::Left)), Ok(()));
    }
}

#[test]
fn admit_all_accepts_any_member() {
    assert_eq!(admit(&AdmitAll, &consul_server("s1").with_tag("dc", "dc2")), Ok(()));
}

#[test]
fn rejects_other_cluster_with_same_datacenter_name() {
    let rules = wan_rules();
    let own = herald_server("own.dc1");
    let new = herald_server("new.dc1");
    let consul = consul_server("c.dc1");
    let all = [&own, &new, &consul].map(TestMember::candidate);

    // Until `set_foreign_server_predicate` is called, no server counts as a member of another
    // cluster.
    assert_eq!(rules.check_join(&all), Ok(()));

    // From now on, every server except `own` is regarded as a member of another cluster.
    rules.set_foreign_server_predicate(|node| node != "own");
    let error = rules.check_join(&all).unwrap_err().to_string();
    let expected = "another cluster also uses the datacenter name 'dc1': 'new.dc1' at 10.0.0.9:8301, 'c.dc1' at 10.0.0.9:8301";
    assert_eq!(error, expected);
    // These are the indexes of `new` and `consul` in `all`.
    assert_eq!(rules.merge_blockers(&all), [1, 2]);

    // `check_join` above applies when this server joins others, and `check_merge` when others join
    // this server. `check_merge` accepts the unknown herald server, which may be a new server of
    // this cluster that has not reached the LAN pool yet. It still rejects the Consul server.
    let herald_servers = &all[..2];
    assert_eq!(rules.check_merge(herald_servers), Ok(()));
    assert!(rules.check_merge(&all).is_err());

    // A dead server of another cluster does not block a join.
    assert_eq!(rules.check_join(&[consul.with_state(SwimState::Dead).candidate()]), Ok(()));
}
