//! Queues on the SQS emulators.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::{BehaviorVersion, Credentials, Region};
use aws_sdk_sqs::types::{MessageAttributeValue, QueueAttributeName, SendMessageBatchRequestEntry};
use base64::prelude::{BASE64_STANDARD, Engine};
use handstamp::source::async_trait;
use handstamp::{Message, Sqs};

use crate::{Queue, http, unique_name, variable};

pub const HOLD: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
pub enum Emulator {
    ElasticMq,
    Moto,
}

impl Emulator {
    pub fn client(self) -> Result<Client> {
        Ok(client(&variable(match self {
            Self::ElasticMq => "ELASTICMQ_URL",
            Self::Moto => "MOTO_URL",
        })?))
    }
}

/// Returns a client with dummy credentials.
#[must_use]
pub fn client(endpoint: &str) -> Client {
    let config = aws_sdk_sqs::Config::builder()
        .behavior_version(BehaviorVersion::latest())
        .http_client(aws_smithy_http_client::Builder::new().build_http())
        .endpoint_url(endpoint)
        .region(Region::new("us-east-1"))
        .credentials_provider(Credentials::new("test", "canary", None, None, "test"));
    Client::from_conf(config.build())
}

/// Returns a client for moto, with dummy credentials.
pub fn sns_client() -> Result<handstamp::aws_sdk_sns::Client> {
    let config = handstamp::aws_sdk_sns::Config::builder()
        .behavior_version(BehaviorVersion::latest())
        .http_client(aws_smithy_http_client::Builder::new().build_http())
        .endpoint_url(variable("MOTO_URL")?)
        .region(Region::new("us-east-1"))
        .credentials_provider(Credentials::new("test", "canary", None, None, "test"));
    Ok(handstamp::aws_sdk_sns::Client::from_conf(config.build()))
}

pub struct SqsQueue {
    pub client: Client,
    pub url: String,
    pub is_fifo: bool,
    pub emulator: Emulator,
    name: String,
    /// The SNS topic through which `publish` sends.
    topic: Option<String>,
}

pub fn source(emulator: Emulator, name: &str) -> Result<Sqs> {
    Ok(Sqs::new(name).client(emulator.client()?).hold(HOLD))
}

impl SqsQueue {
    pub async fn standard(emulator: Emulator) -> Result<Self> {
        Self::create(emulator, false).await
    }

    pub async fn fifo(emulator: Emulator) -> Result<Self> {
        Self::create(emulator, true).await
    }

    /// Creates a standard queue that subscribes to a new SNS topic on moto.
    pub async fn behind_sns() -> Result<Self> {
        Self::subscribed(false).await
    }

    /// Creates a FIFO queue that subscribes to a new FIFO topic on moto. Publish to it with a sink.
    pub async fn behind_fifo_sns() -> Result<Self> {
        Self::subscribed(true).await
    }

    /// Returns the ARN of the SNS topic.
    pub fn topic(&self) -> Result<&str> {
        self.topic.as_deref().context("the queue has no topic")
    }

    async fn subscribed(is_fifo: bool) -> Result<Self> {
        let queue = Self::create(Emulator::Moto, is_fifo).await?;
        let arn = queue.arn().await?;
        let topic = arn.replace(":sqs:", ":sns:");
        let mut form = vec![("Action", "CreateTopic"), ("Name", queue.name.as_str())];
        if is_fifo {
            form.extend([("Attributes.entry.1.key", "FifoTopic"), ("Attributes.entry.1.value", "true")]);
        }
        sns(&form).await?;
        sns(&[("Action", "Subscribe"), ("TopicArn", &topic), ("Protocol", "sqs"), ("Endpoint", &arn)])
            .await?;
        Ok(Self { topic: Some(topic), ..queue })
    }

    async fn create(emulator: Emulator, is_fifo: bool) -> Result<Self> {
        let name = unique_name() + if is_fifo { ".fifo" } else { "" };
        let queue =
            Self { client: emulator.client()?, url: String::new(), is_fifo, emulator, name, topic: None };
        Ok(Self { url: queue.declare().await?, ..queue })
    }

    /// Creates the queue and returns its URL.
    pub async fn declare(&self) -> Result<String> {
        let attributes = self.is_fifo.then(|| [(QueueAttributeName::FifoQueue, "true".to_owned())].into());
        self.client
            .create_queue()
            .queue_name(&self.name)
            .set_attributes(attributes)
            .send()
            .await?
            .queue_url
            .context("no URL")
    }

    /// Makes SQS move a message to `dead` after this many deliveries.
    pub async fn redrive_to(&self, dead: &Self, deliveries: u32) -> Result<()> {
        let policy =
            serde_json::json!({ "deadLetterTargetArn": dead.arn().await?, "maxReceiveCount": deliveries });
        let request = self.client.set_queue_attributes().queue_url(&self.url);
        request.attributes(QueueAttributeName::RedrivePolicy, policy.to_string()).send().await?;
        Ok(())
    }

    async fn arn(&self) -> Result<String> {
        self.attributes(vec![QueueAttributeName::QueueArn]).await?.pop().context("no ARN")
    }

    async fn attributes(&self, names: Vec<QueueAttributeName>) -> Result<Vec<String>> {
        let output = self
            .client
            .get_queue_attributes()
            .queue_url(&self.url)
            .set_attribute_names(Some(names))
            .send()
            .await?;
        Ok(output.attributes.context("no attributes")?.into_values().collect())
    }

    fn entry(&self, message: &Message) -> Result<SendMessageBatchRequestEntry> {
        let mut entry =
            SendMessageBatchRequestEntry::builder().id(unique_name()).message_body(body(message)?);
        for (name, value) in attributes(message, !self.is_fifo) {
            let attribute = match String::from_utf8(value) {
                Ok(text) => MessageAttributeValue::builder().data_type("String").string_value(text),
                Err(binary) => MessageAttributeValue::builder()
                    .data_type("Binary")
                    .binary_value(binary.into_bytes().into()),
            };
            entry = entry.message_attributes(name, attribute.build()?);
        }
        if self.is_fifo {
            let group = message.key().map_or_else(unique_name, |key| String::from_utf8_lossy(key).into());
            entry = entry.message_group_id(group).message_deduplication_id(unique_name());
        }
        Ok(entry.build()?)
    }
}

#[async_trait]
impl Queue for SqsQueue {
    type Source = Sqs;

    fn name(&self) -> &str {
        &self.name
    }

    fn source(&self) -> Result<Sqs> {
        let source = source(self.emulator, &self.name)?;
        Ok(if self.topic.is_some() { source.sns_envelope() } else { source })
    }

    async fn publish(&self, messages: &[Message]) -> Result<()> {
        if let Some(topic) = &self.topic {
            for message in messages {
                notify(topic, message).await?;
            }
            return Ok(());
        }
        let has_large = messages.iter().any(|message| message.size() > 20_000);
        for chunk in messages.chunks(if has_large { 1 } else { 10 }) {
            let entries = chunk.iter().map(|message| self.entry(message)).collect::<Result<_>>()?;
            let output = self
                .client
                .send_message_batch()
                .queue_url(&self.url)
                .set_entries(Some(entries))
                .send()
                .await?;
            ensure!(output.failed.is_empty(), "{:?}", output.failed);
        }
        Ok(())
    }

    async fn backlog(&self) -> Result<u64> {
        let names = vec![
            QueueAttributeName::ApproximateNumberOfMessages,
            QueueAttributeName::ApproximateNumberOfMessagesNotVisible,
        ];
        self.attributes(names).await?.iter().map(|count| Ok(count.parse::<u64>()?)).sum()
    }

    async fn delete(&self) -> Result<()> {
        self.client.delete_queue().queue_url(&self.url).send().await?;
        Ok(())
    }
}

fn body(message: &Message) -> Result<&str> {
    Ok(str::from_utf8(message.payload().unwrap_or_default())?)
}

fn attributes(message: &Message, with_key: bool) -> Vec<(String, Vec<u8>)> {
    let key = message.key().filter(|_| with_key).map(|key| (&b"key"[..], Some(key)));
    message
        .headers()
        .iter()
        .chain(key)
        .map(|(name, value)| (String::from_utf8_lossy(name).into(), value.unwrap_or_default().into()))
        .collect()
}

async fn notify(topic: &str, message: &Message) -> Result<()> {
    let mut form = [("Action", "Publish"), ("TopicArn", topic), ("Message", body(message)?)]
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .to_vec();
    for (number, (name, value)) in (1..).zip(attributes(message, true)) {
        let (kind, value) = match String::from_utf8(value) {
            Ok(text) => ("String", text),
            Err(binary) => ("Binary", BASE64_STANDARD.encode(binary.as_bytes())),
        };
        let entry = format!("MessageAttributes.entry.{number}");
        form.push((format!("{entry}.Name"), name));
        form.push((format!("{entry}.Value.DataType"), kind.into()));
        form.push((format!("{entry}.Value.{kind}Value"), value));
    }
    sns(&form).await
}

async fn sns<T: AsRef<str>>(form: &[(T, T)]) -> Result<()> {
    let url = variable("MOTO_URL")?;
    let body = reqwest::Url::parse_with_params(&url, form)?.query().unwrap_or_default().to_owned();
    // moto routes by the service in the signature, which it does not verify.
    let signature = "AWS4-HMAC-SHA256 Credential=test/20250101/us-east-1/sns/aws4_request";
    http(|client| {
        client
            .post(url)
            .header("authorization", signature)
            .header("content-type", "application/x-www-form-urlencoded")
            .body(body)
    })
    .await?;
    Ok(())
}
