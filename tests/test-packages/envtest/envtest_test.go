// An ordinary test of a controller's author. TEST_ASSET_ETCD alone decides which store it gets.
package envtest

import (
	"context"
	"fmt"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
)

func TestObjectsAreCreatedAndWatched(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ctx, environment := context.Background(), &envtest.Environment{}
	config, err := environment.Start()
	check(err)
	defer func() { check(environment.Stop()) }()
	maps := kubernetes.NewForConfigOrDie(config).CoreV1().ConfigMaps("default")
	watch, err := maps.Watch(ctx, metav1.ListOptions{})
	check(err)
	defer watch.Stop()
	for number := range 200 {
		name := fmt.Sprint("map-", number)
		_, err := maps.Create(ctx, &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: name}}, metav1.CreateOptions{})
		check(err)
		if event := <-watch.ResultChan(); event.Object.(*corev1.ConfigMap).Name != name {
			t.Fatalf("got %v, want %s", event, name)
		}
	}
}
