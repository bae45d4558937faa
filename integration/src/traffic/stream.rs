//! One established connection that must survive everything that happens around it.

use std::io::Error;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::end_signal;

/// Smallest size of a message: its number, bytes.
const MESSAGE_BYTES_MIN: usize = 8;
/// Longest wait for the last message's echo. After an outage, TCP may wait as long again before it repeats a segment.
const LAST_ECHO_MAX: Duration = crate::wait::WAIT;

/// Result of the connection.
#[derive(Debug, Serialize)]
pub struct StreamReport {
    /// Messages that came back.
    pub echoed: u64,
    /// Whether the connection was reset or closed, or stands still.
    pub broken: bool,
    /// The reason.
    pub error: Option<String>,
    /// Longest time from sending a message to its echo.
    pub echo_ms_max: f64,
}

/// Opens one connection and exchanges a message of `message_bytes` every `every`. Reports on SIGTERM or when the
/// connection breaks.
///
/// # Errors
/// When the connection cannot be opened.
pub async fn stream(to: SocketAddr, every: Duration, message_bytes: usize) -> Result<StreamReport> {
    let message_bytes = message_bytes.max(MESSAGE_BYTES_MIN);
    let mut end = end_signal()?;
    let connection = TcpStream::connect(to)
        .await
        .with_context(|| format!("connect to {to}"))?;
    connection.set_nodelay(true)?;
    let mut connection = BufReader::new(connection);
    let mut name = String::new();
    connection.read_line(&mut name).await?;
    clustermesh_process::notify_ready()?;
    let mut report = StreamReport {
        echoed: 0,
        broken: false,
        error: None,
        echo_ms_max: 0.0,
    };
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_over = false;
    while !is_over {
        let number = report.echoed;
        let exchange = async {
            ticks.tick().await;
            let begun = Instant::now();
            exchange_one(&mut connection, number, message_bytes).await?;
            std::io::Result::Ok(begun.elapsed())
        };
        tokio::pin!(exchange);
        let result = tokio::select! {
            result = &mut exchange => result,
            _ = end.recv() => {
                is_over = true;
                let last = timeout(LAST_ECHO_MAX, exchange).await;
                last.unwrap_or_else(|_| Err(Error::other("it stands still")))
            }
        };
        match result {
            Ok(took) => {
                report.echoed += 1;
                report.echo_ms_max = report.echo_ms_max.max(took.as_secs_f64() * 1e3);
            }
            Err(error) => {
                report.broken = true;
                report.error = Some(error.to_string());
                if !is_over {
                    end.recv().await;
                }
                break;
            }
        }
    }
    Ok(report)
}

/// Opens one connection and waits for its end. Prints the server's name, and then the cause of the end.
///
/// # Errors
/// When the connection cannot be opened.
pub async fn idle(to: SocketAddr) -> Result<()> {
    let mut lines = BufReader::new(TcpStream::connect(to).await?).lines();
    println!("{}", lines.next_line().await?.context("no name")?);
    match lines.next_line().await {
        Ok(_) => println!("closed"),
        Err(error) => println!("{}", error.kind()),
    }
    Ok(())
}

async fn exchange_one(
    connection: &mut BufReader<TcpStream>,
    number: u64,
    message_bytes: usize,
) -> std::io::Result<()> {
    let mut message = vec![0; message_bytes];
    message[..8].copy_from_slice(&number.to_be_bytes());
    connection.write_all(&message).await?;
    let mut answer = vec![0; message_bytes];
    connection.read_exact(&mut answer).await?;
    if answer == message {
        Ok(())
    } else {
        Err(Error::other("the echo differs"))
    }
}
