package main

import (
	"context"
	"sync"

	pb "cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
	"cloud.google.com/go/pubsub/v2/pstest"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
)

// pubsub ends the streams of a deleted subscription with NOT_FOUND. The fake leaves them open and silent.
type pubsub struct {
	*pstest.GServer
	// The subscription of each open *pull.
	pulls sync.Map
}

type pull struct {
	pb.Subscriber_StreamingPullServer
	server *pubsub
	end    context.CancelCauseFunc
}

func (p *pull) Recv() (*pb.StreamingPullRequest, error) {
	request, err := p.Subscriber_StreamingPullServer.Recv()
	if name := request.GetSubscription(); name != "" {
		p.server.pulls.Store(p, name)
	}
	return request, err
}

func (s *pubsub) StreamingPull(stream pb.Subscriber_StreamingPullServer) error {
	ctx, end := context.WithCancelCause(stream.Context())
	p := &pull{stream, s, end}
	defer s.pulls.Delete(p)
	go func() { end(s.GServer.StreamingPull(p)) }()
	<-ctx.Done()
	return context.Cause(ctx)
}

func (s *pubsub) DeleteSubscription(ctx context.Context, request *pb.DeleteSubscriptionRequest) (*emptypb.Empty, error) {
	response, err := s.GServer.DeleteSubscription(ctx, request)
	for p, name := range s.pulls.Range {
		if name == request.Subscription {
			p.(*pull).end(status.Error(codes.NotFound, "the subscription was deleted"))
		}
	}
	return response, err
}
