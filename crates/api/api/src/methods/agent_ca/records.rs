//! The requests and responses of the CA of client agents. They have only the fields that agents use.

use herald_acl::object::Time;

use crate::wire::record;

record! {
    /// The request of `ConnectCA.Sign` and `AutoEncrypt.Sign`.
    SignRequest {
        "CSR" csr: String,
    }

    /// The response of `ConnectCA.Sign`.
    IssuedCertificate {
        "SerialNumber" serial_number: String,
        "CertPEM" chain: String,
        "Agent" node: String,
        "AgentURI" spiffe_id: String,
        "ValidAfter" not_before: Time,
        "ValidBefore" not_after: Time,
        "CreateIndex" create_index: u64,
        "ModifyIndex" modify_index: u64,
    }

    /// A trusted root. It has no field for a private key.
    Root {
        "ID" id: String,
        "Name" name: String,
        "SigningKeyID" signing_key_id: String,
        "NotBefore" not_before: Time,
        "NotAfter" not_after: Time,
        "RootCert" certificate: String,
        "IntermediateCerts" intermediates: Vec<String>,
        "Active" is_active: bool,
    }

    /// The response of `ConnectCA.Roots`.
    Roots {
        "ActiveRootID" active_id: String,
        "TrustDomain" trust_domain: String,
        "Roots" list: Vec<Root>,
        "Index" index: u64,
        "KnownLeader" known_leader: bool,
    }

    /// The response of `AutoEncrypt.Sign`.
    Enrolment {
        "IssuedCert" certificate: IssuedCertificate,
        "ConnectCARoots" roots: Roots,
        "ManualCARoots" configured_roots: Vec<String>,
        "VerifyServerHostname" verify_server_hostname: bool,
    }
}
