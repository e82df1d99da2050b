/// Each step must finish within the TTL.
async fn lead(term: &Term, stop: &CancellationToken, step: &impl AsyncFn(&Term)) {
    while !stop.is_cancelled() {
        step(term).await;
        // After any other error, the term lasts until its deadline.
        if let Err(Error::Lost(_)) = term.renew().await {
            break;
        }
    }
}
