# Uses the Consul modules of community.general for ACLs, services and keys. The second run must change nothing.
#
# The modules compare their options with the response as it is, so the tasks spell out a service identity's datacenters and a
# duration's seconds. They leave out a role's policies and templated policies, to which Consul adds a name or an ID.
- hosts: localhost
  connection: local
  gather_facts: false
  module_defaults:
    group/community.general.consul: {token: root}
  tasks:
    - community.general.consul_policy:
        name: shop
        description: Reads the shop's settings
        rules: 'key_prefix "shop/" { policy = "read" }'
    - community.general.consul_role:
        name: shop
        service_identities: [{service_name: web, datacenters: [dc1]}]
        node_identities: [{node_name: n1, datacenter: dc1}]
    - community.general.consul_token:
        accessor_id: 00000000-0000-4000-8000-00000000000a
        description: The shop
        policies: [{name: shop}]
        roles: [{name: shop}]
        service_identities: [{service_name: cart, datacenters: [dc1]}]
        expiration_ttl: 1h
    - community.general.consul_auth_method:
        name: workloads
        type: jwt
        display_name: Workloads
        max_token_ttl: 30m10s
        token_locality: local
        config:
          jwt_validation_pubkeys: ["{{ public_key }}\n"]
          bound_audiences: [consul]
          claim_mappings: {job: job}
    - community.general.consul_binding_rule:
        name: jobs
        auth_method: workloads
        selector: value.job != ""
        bind_type: service
        bind_name: ${value.job}
    - community.general.consul_binding_rule:
        name: templates
        auth_method: workloads
        bind_type: templated-policy
        bind_name: builtin/service
        bind_vars: {Name: "${value.job}"}
    - community.general.consul_agent_service:
        name: web
        id: web-1
        address: 10.0.0.7
        service_port: 8080
        tags: [v1]
        meta: {team: shop}
        weights: {passing: 3, warning: 1}
    - community.general.consul:
        token: root
        service_name: db
        service_port: 5432
        tags: [primary]
    - community.general.consul_kv:
        token: root
        key: shop/colour
        value: blue
        flags: "7"
