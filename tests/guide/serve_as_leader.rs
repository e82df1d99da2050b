/// Does the leader's work whenever this process is elected. When `stop` is cancelled, it finishes the current step.
async fn serve(
    campaign: Arc<Campaign>,
    stop: CancellationToken,
    step: impl AsyncFn(&Term), // each step must finish within the TTL
) -> Result<(), Error> {
    while let Some(elected) = stop.run_until_cancelled(campaign.elected()).await {
        let term = match elected {
            // For example, the password is wrong. The next call to `elected` retries after a delay.
            Err(Error::Refused { .. }) => continue,
            term => term?,
        };
        let work = async {
            while !stop.is_cancelled() {
                step(&term).await;
                // After any other error, the term lasts until its deadline.
                if let Err(Error::Lost(_)) = term.renew().await {
                    break;
                }
            }
        };
        let _ = term.run_until_ended(work).await; // when the term ends, the campaign rejoins the queue
    }
    Ok(())
}
