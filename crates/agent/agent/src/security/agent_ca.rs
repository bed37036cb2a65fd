//! Connects the agent to the CA that issues the certificates of client agents. That CA is in the
//! replicated state. A server trusts the CA's roots, and signs certificates with the CA's key. A
//! client agent requests its certificate for HTTPS from the servers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use herald_api::{Api, AutoEncrypt};
use herald_config::{CertificateSource, Config};
use herald_pki::agent_ca::{Summary, create_request, join_pem};
use herald_pki::{PkiError, Store};
use herald_runtime::clock;
use herald_runtime::retry::{Backoff, FailureLog};
use herald_runtime::task::{Tasks, spawn_blocking};
use herald_store::cluster::Cluster;
use herald_store::{Reader, Scope};
use herald_tls::{Protocol, Tls};
use herald_types::{NodeName, Timestamp};

use super::enrolment::{CredentialsError, MAX_BACKOFF, MIN_BACKOFF, renewal_delay};

/// A root that has been replaced stays trusted for a while. This is the interval at which a server
/// checks whether that period has ended.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// On a server with `auto_encrypt.allow_tls`, starts to trust the CA, and returns the signer.
pub(crate) fn start_signing(
    config: &Config,
    reader: &Reader,
    tasks: &Tasks,
) -> Option<Arc<AutoEncrypt>> {
    if !config.tls.signs_certificates {
        return None;
    }
    let tls = config.rpc.as_ref()?.tls.clone()?;
    tasks.spawn_named("ca-roots", follow_roots(reader.clone(), tls.clone()));
    let domain = config.dns_options.domain.clone();
    let signer = AutoEncrypt::new(tls, domain, config.tls.verify_server_hostname);
    Some(Arc::new(signer))
}

/// Keeps the roots that the server port trusts equal to those in the state.
async fn follow_roots(reader: Reader, tls: Tls) {
    let mut watcher = reader.watch(&Scope::from(Cluster::agent_ca_scope()));
    loop {
        tls.trust_agent_roots(&trusted_roots(&reader));
        // The timeout is needed because trust in a replaced root ends without a change of the
        // state.
        let _ = timeout(EXPIRY_CHECK_INTERVAL, watcher.changed()).await;
    }
}

/// Returns the roots that are trusted now, in PEM.
fn trusted_roots(reader: &Reader) -> String {
    let state = reader.state();
    let Some(row) = state.cluster.agent_ca() else {
        return String::new();
    };
    let now = clock::timestamp();
    let trusted = row.value.roots.iter().filter(|root| root.is_trusted(now));
    join_pem(trusted.map(|root| root.certificate.as_str()))
}

/// Starts the task that requests and renews the certificate for HTTPS, on a client agent that gets
/// this certificate through `auto_encrypt`. Does nothing on any other agent.
pub(crate) fn start_requesting(config: &Config, api: &Api, tasks: &Tasks) {
    if !config.tls.select(Protocol::Https).is_issued {
        return;
    }
    let CertificateSource::AutoEncrypt(store) = &config.security.source else {
        return;
    };
    let Some(https) = &config.http.tls else {
        return;
    };
    let Some(rpc) = config.rpc_pool.tls.clone() else {
        return;
    };

    let applicant = HttpsApplicant {
        api: api.clone(),
        node: config.identity.node.clone(),
        dns_names: dns_names(config),
        addresses: addresses(config),
        store: store.clone(),
        https: https.clone(),
    };
    tasks.spawn_named("https-certificate", async move {
        // The request is an ordinary call, which needs the certificate for RPC.
        rpc.wait_until_issued().await;
        keep_renewing(|| applicant.renew()).await;
    });
}

/// Returns the DNS names for the certificate: `localhost`, and the valid ones of
/// `auto_encrypt.dns_san`.
fn dns_names(config: &Config) -> Vec<String> {
    let mut names = vec!["localhost".to_owned()];
    for name in &config.tls.dns_san {
        if name.is_ascii() {
            names.push(name.clone());
        } else {
            tracing::warn!("ignored {name:?} in auto_encrypt.dns_san: it is not ASCII");
        }
    }
    names
}

/// Returns the addresses for the certificate: loopback, and the valid ones of
/// `auto_encrypt.ip_san`.
fn addresses(config: &Config) -> Vec<IpAddr> {
    let mut addresses: Vec<IpAddr> = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    for text in &config.tls.ip_san {
        if let Ok(address) = text.parse() {
            addresses.push(address);
        } else {
            tracing::warn!("ignored {text:?} in auto_encrypt.ip_san: it is not an IP address");
        }
    }
    addresses
}

/// A client agent that gets its certificate for HTTPS from the servers.
struct HttpsApplicant {
    api: Api,
    node: NodeName,
    dns_names: Vec<String>,
    addresses: Vec<IpAddr>,
    store: Store,
    https: Tls,
}

impl HttpsApplicant {
    /// Requests a certificate for a new key, saves both, and makes HTTPS use them.
    ///
    /// Returns the expiry time of the certificate itself. An earlier expiry of an intermediate is
    /// ignored, because another renewal would bring the same intermediates.
    async fn renew(&self) -> Result<Timestamp, CredentialsError> {
        let key = herald_pki::generate_key().map_err(PkiError::from)?;
        let request = create_request(&self.node, &self.dns_names, &self.addresses, &key)?;
        let certificate = self.api.request_certificate(request).await?;
        let summary = Summary::of(&certificate.chain).unwrap_or_default();
        let store = self.store.clone();
        let https = self.https.clone();
        let saving = spawn_blocking(move || -> Result<(), CredentialsError> {
            store.save_https(&certificate.chain, &key, &certificate.roots)?;
            https.read_again()?.apply();
            Ok(())
        });
        saving.await??;
        Ok(summary.not_after)
    }
}

/// Calls `renew` at once, and again well before each certificate expires. `renew` returns the
/// expiry time of the new certificate. After a failure, it is retried with a growing delay.
async fn keep_renewing<F>(mut renew: impl FnMut() -> F)
where
    F: Future<Output = Result<Timestamp, CredentialsError>>,
{
    let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
    let mut failure_log = FailureLog::default();
    loop {
        match renew().await {
            Ok(not_after) => {
                backoff.reset();
                failure_log.succeeded(|| tracing::info!("getting certificates for HTTPS again"));
                let expiry_seconds = Duration::from_millis(not_after.0).as_secs().cast_signed();
                sleep(renewal_delay(expiry_seconds)).await;
            }
            Err(error) => {
                let delay = backoff.next_delay();
                // The first attempts are expected to fail, because no server is known yet. So warn
                // only once the delay has reached its maximum.
                if delay == MAX_BACKOFF {
                    failure_log.failed(|| {
                        tracing::warn!("cannot get a certificate for HTTPS, will retry: {error}");
                    });
                }
                sleep(delay).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use herald_api::MethodError;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    /// Runs `keep_renewing` with one attempt for each of `lifetimes`, and returns the delay after
    /// each attempt. With `Some`, the attempt gets a certificate of that lifetime. With `None`, it
    /// fails.
    async fn delays(lifetimes: &[Option<Duration>]) -> Vec<Duration> {
        let mut times = Vec::new();
        let renew = || {
            // The delay after the last listed attempt is known only once another attempt starts.
            // Such extra attempts succeed, with a long lifetime.
            let lifetime = lifetimes.get(times.len()).copied().unwrap_or(Some(100 * HOUR));
            times.push(clock::now());
            ready(lifetime.map(expiry_after).ok_or(CredentialsError::Sign(MethodError::NoServers)))
        };
        assert!(timeout(3 * HOUR, keep_renewing(renew)).await.is_err());
        times.windows(2).take(lifetimes.len()).map(|pair| pair[1] - pair[0]).collect()
    }

    fn expiry_after(lifetime: Duration) -> Timestamp {
        Timestamp((clock::since_epoch() + lifetime).as_millis().try_into().unwrap())
    }

    /// Tokio rounds its timers up to a millisecond, so this rounds down to tenths of a second.
    fn tenths(delays: &[Duration]) -> Vec<u128> {
        delays.iter().map(|delay| delay.as_millis() / 100).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn certificate_is_renewed_after_a_quarter_to_half_of_its_lifetime() {
        let found = delays(&[Some(Duration::from_secs(400)); 20]).await;
        assert_eq!(found.len(), 20);
        // The wall clock is not paused, and expiries are in whole seconds.
        assert!(found.iter().all(|delay| (95..=200).contains(&delay.as_secs())), "{found:?}");
        assert!(found.iter().any(|delay| *delay != found[0]), "agents must not renew in step");
    }

    #[tokio::test(start_paused = true)]
    async fn renewals_are_at_least_a_second_and_at_most_an_hour_apart() {
        let found = delays(&[Some(Duration::ZERO), Some(72 * HOUR)]).await;
        // One second and one hour.
        assert_eq!(tenths(&found), [10, 36_000]);
    }

    #[tokio::test(start_paused = true)]
    async fn delay_after_a_failure_doubles_up_to_ten_seconds() {
        let found = delays(&[None; 9]).await;
        assert_eq!(tenths(&found), [1, 2, 4, 8, 16, 32, 64, 100, 100]);
    }

    #[tokio::test(start_paused = true)]
    async fn success_resets_the_delay_after_a_failure() {
        let found = delays(&[None, None, Some(Duration::ZERO), None]).await;
        // The third attempt succeeds, and is followed by the shortest renewal delay, one second.
        assert_eq!(tenths(&found), [1, 2, 10, 1]);
    }
}
