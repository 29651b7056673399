// franz-go and sarama as clients of test_clients.py. An additional first argument names the library.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log"
	"os"
	"sync"
	"time"

	"github.com/IBM/sarama"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

var (
	library, address, topic, group = os.Args[1], os.Args[2], os.Args[3], os.Args[4]
	ca, token                      = os.Getenv("TRUNKLINE_CA"), os.Getenv("TRUNKLINE_TOKEN")
)

func main() {
	map[string]func(){"franz-go": runFranz, "sarama": runSarama}[library]()
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func tlsConfig() *tls.Config {
	pem, err := os.ReadFile(ca)
	check(err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	return &tls.Config{RootCAs: roots}
}

// run calls produce for each line of the input, and consume repeatedly until the input ends.
func run(produce func(line string), consume func(context.Context)) {
	ctx, cancel := context.WithCancel(context.Background())
	var consuming sync.WaitGroup
	consuming.Go(func() {
		for ctx.Err() == nil {
			consume(ctx)
		}
	})
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		produce(input.Text())
	}
	cancel()
	consuming.Wait()
}

func runFranz() {
	options := []kgo.Opt{kgo.SeedBrokers(address), kgo.ConsumerGroup(group), kgo.ConsumeTopics(topic)}
	if ca != "" {
		options = append(options, kgo.DialTLSConfig(tlsConfig()), kgo.SASL(plain.Auth{User: "token", Pass: token}.AsMechanism()))
	}
	client, err := kgo.NewClient(options...)
	check(err)
	defer client.Close()
	run(func(line string) {
		client.Produce(context.Background(), &kgo.Record{Topic: topic, Key: []byte(line), Value: []byte(line)}, func(r *kgo.Record, err error) {
			check(err)
			fmt.Println("produced", r.Partition, r.Offset, line)
		})
	}, func(ctx context.Context) {
		fetches := client.PollFetches(ctx)
		fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
		fetches.EachRecord(func(r *kgo.Record) { fmt.Println("received", r.Partition, r.Offset, string(r.Value)) })
	})
	check(client.CommitUncommittedOffsets(context.Background()))
}

type handler struct{}

func (handler) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (handler) Cleanup(sarama.ConsumerGroupSession) error { return nil }
func (handler) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		session.MarkMessage(message, "")
		fmt.Println("received", message.Partition, message.Offset, string(message.Value))
	}
	return nil
}

func runSarama() {
	config := sarama.NewConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Producer.Return.Successes = true
	// The default, three retries in 300 ms, ends before a failover does.
	config.Producer.Retry.Max = 300
	if ca != "" {
		config.Net.TLS.Enable, config.Net.TLS.Config = true, tlsConfig()
		config.Net.SASL.Enable, config.Net.SASL.User, config.Net.SASL.Password = true, "token", token
	}
	producer, err := sarama.NewSyncProducer([]string{address}, config)
	check(err)
	consumer, err := sarama.NewConsumerGroup([]string{address}, group, config)
	check(err)
	run(func(line string) {
		text := sarama.StringEncoder(line)
		partition, offset, err := producer.SendMessage(&sarama.ProducerMessage{Topic: topic, Key: text, Value: text})
		check(err)
		fmt.Println("produced", partition, offset, line)
	}, func(ctx context.Context) {
		if err := consumer.Consume(ctx, []string{topic}, handler{}); err != nil {
			log.Print(err)
			time.Sleep(100 * time.Millisecond)
		}
	})
	// sarama does not repeat LeaveGroup if the coordinator has moved since the last heartbeat. It has committed by then.
	if err := consumer.Close(); !errors.Is(err, sarama.ErrNotCoordinatorForConsumer) {
		check(err)
	}
}
